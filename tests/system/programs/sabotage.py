"""Ways to break effectlog in a program's processes, to prove that the oracle notices."""

from __future__ import annotations

import sys
from pkgutil import resolve_name

from effectlog._core.effects import doubt_policy


async def send_again(call, effect) -> list[str]:
    """Go straight to the destination, because the store refuses to start a completed effect."""
    return sys.modules["program"].world.request(effect.key.replace("undo:", "undo_"), effect.operation_id)


SABOTAGES = {
    "no-divergence-check": ("divergence", "missed_steps", lambda *_, **__: []),
    "refused-resend-is-not-sent": ("after_error", "follows_lost_answer", lambda _: False),
    "runs-are-no-steps": ("earlier_steps.EarlierSteps", "_runs", lambda *_: ()),
    "runs-need-no-approval": ("divergence", "ask_about_step", lambda *_: None),
    "no-replay-of-refusals": ("fail_over", "recorded_refusals", lambda _: {}),
    "no-replay-of-results": ("call.Call", "replay", send_again),
    "every-doubt-is-resent": ("doubt_policy", "decide", lambda *_, **__: doubt_policy.Resend()),
}
"""A module or class in ``_core/effects``, one of its functions, and what replaces that."""


def sabotage(name: str) -> None:
    place, function, replacement = SABOTAGES[name]
    owner = resolve_name(f"effectlog._core.effects.{place}")
    assert hasattr(owner, function), f"{place}.{function} has moved"
    setattr(owner, function, replacement)
