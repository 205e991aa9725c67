"""Warns if retries may continue for longer than a destination remembers an idempotency key.

After the send horizon, an effect in doubt is held instead of resent, which surprises users who expect a
retry. These checks only warn. The horizon is enforced when the effect in doubt is called again.
"""

from __future__ import annotations

import warnings
from datetime import timedelta
from typing import TYPE_CHECKING

from effectlog.errors import EffectLogWarning
from effectlog.model import Policy
from effectlog.user_warnings import users_level, warn

if TYPE_CHECKING:
    from effectlog.decorators.spec import EffectSpec, TaskSpec
    from effectlog.retry import Retry

_checked: set[tuple[str, str]] = set()


def check_effect(effect: EffectSpec) -> None:
    """Warn at decoration if the effect's own ``retry=`` can outlast the send horizon."""
    message = _problem(effect, effect.retry, f"effect {effect.name}")
    if message is not None:
        warnings.warn(message, EffectLogWarning, stacklevel=users_level())


def check_task(task: TaskSpec, effect: EffectSpec) -> None:
    """Warn, on a task's first call of an effect, if the task's retries can outlast the send horizon."""
    pair = (task.name, effect.name)
    if pair in _checked:
        return
    _checked.add(pair)
    message = _problem(effect, task.retry, f"task {task.name}")
    if message is not None:
        warn(message, task=task.name, effect=effect.name)


def _problem(effect: EffectSpec, retry: Retry | None, who: str) -> str | None:
    destination = effect.destination
    horizon = destination.send_horizon() if destination else None
    if destination is None or horizon is None or retry is None or effect.policy is not Policy.RESEND:
        return None
    longest = retry.longest_wait()
    if longest <= horizon.total_seconds():
        return None
    return (
        f"{who} may retry for {timedelta(seconds=round(longest))}, but resending to {destination.name} is "
        f"safe for {horizon} only, counted from the first request (retention less margin): if effect "
        f"{effect.name} is in doubt after that, it will be held. Retry sooner or less often, or give the "
        "effect a look-up (in_doubt=)"
    )
