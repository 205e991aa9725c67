"""Ways to break effectlog in a program's processes, to prove that the oracle notices."""

from __future__ import annotations

import sys
from pkgutil import resolve_name

from effectlog._core.effects import doubt_policy


async def send_again(call, effect) -> list[str]:
    """Go straight to the destination, because the store refuses to start a completed effect."""
    return sys.modules["program"].world.request(effect.key.replace("undo:", "undo_"), effect.operation_id)


SABOTAGES = {
    "no-divergence-check": ("effects.determinism.earlier_steps.EarlierSteps", "missed", lambda *_: iter(())),
    "refused-resend-is-not-sent": ("effects.after_error", "follows_lost_answer", lambda _: False),
    "runs-are-no-steps": ("effects.determinism.earlier_steps.EarlierSteps", "_runs", lambda *_: ()),
    "runs-need-no-approval": ("effects.determinism.divergence", "ask_about_step", lambda *_: None),
    "no-replay-of-refusals": ("effects.determinism.fail_over", "recorded_errors", lambda _: {}),
    "no-replay-of-results": ("effects.call.Call", "replay", send_again),
    "every-doubt-is-resent": ("effects.doubt_policy", "decide", lambda *_, **__: doubt_policy.Resend()),
}
"""A module or class in ``_core``, one of its functions, and what replaces that."""
LENT_SABOTAGES = {
    "other-values-are-not-checked": ("effects.determinism.divergence", "_detour", lambda *_: None),
    "doubts-are-failures": (
        "effects.determinism.earlier_steps",
        "may_be_applied",
        lambda _, effect: effect.result is not None,
    ),
    "no-second-try": ("effects.dispatch", "as_tried", lambda _, call: call),
    "lent-values-are-stored": ("decorators.spec.TaskSpec", "stored", lambda _, values: dict(values)),
}
"""The same, for tasks with ``ignore=``."""


def sabotage(name: str) -> None:
    place, function, replacement = (SABOTAGES | LENT_SABOTAGES)[name]
    owner = resolve_name(f"effectlog._core.{place}")
    assert hasattr(owner, function), f"{place}.{function} has moved"
    setattr(owner, function, replacement)
