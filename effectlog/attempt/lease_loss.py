"""Computes how long an owner trusts its lease, and explains why a lease was lost."""

from __future__ import annotations

_ON = "; another worker resumes the run"


def trusted_until(sent: float, lease: float) -> float:
    """Return the monotonic time at which the owner stops trusting a lease that it requested at ``sent``."""
    return sent + lease - min(0.1 * lease, 1.0)


def why_lost(lease: float, *, paused_for: float, in_time: bool, store: str) -> str:
    """Return the part of an error message that explains why the lease was lost.

    Args:
        lease: the length of the lease in seconds.
        paused_for: seconds for which the process was suspended during the attempt.
        in_time: whether the lease was lost before it had expired by the owner's clock.
        store: why the store could not renew the lease, if known.
    """
    span = f"the lease of {lease:g} s"
    if paused_for:
        return f"the process was suspended for {paused_for:.1f} s, and others wait only for {span}{_ON}"
    if in_time:
        return (
            f"the run was cancelled or retried by force, or its worker was presumed dead, within {span}; "
            "'effectlog show' reports what happened to the run"
        )
    if store:
        return f"{span} ran out because the store did not renew it ({store}){_ON}"
    return (
        f"the process was stopped, or its loop or the interpreter lock was held for longer than {span}{_ON}"
    )
