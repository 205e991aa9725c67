"""Lets an agent's tool call see and restrict what the tool sends."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Protocol

from effectlog._core.decorators.spec import EffectCall


class CallWatcher(Protocol):
    suspicion: str
    """Why the call must send nothing new without approval. Usually empty."""

    def before_effect(self, call: EffectCall) -> EffectCall:
        """Return the call to make in place of this one."""

    async def before_once(self, task: str, key: str) -> None:
        """Return once the run may be created. Awaits only the operations of ``sync_or_async``."""

    def before_enqueue(self, task: str, what: str, *, is_new: bool) -> None:
        """Return if ``enqueue`` or ``emit`` may store the run, or raise EffectHeld or EffectRejected."""


current_watcher: ContextVar[CallWatcher | None] = ContextVar("effectlog_watcher", default=None)
