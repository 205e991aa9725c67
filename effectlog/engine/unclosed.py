"""Stops the engine of a log that was never closed, and warns at the line that created the log."""

from __future__ import annotations

import warnings
import weakref
from functools import partial
from typing import TYPE_CHECKING, Any

from effectlog import telemetry
from effectlog.user_warnings import users_line

if TYPE_CHECKING:
    from effectlog.engine.engine import Engine
    from effectlog.engine.runtime import Use


class Unclosed:
    """Watches one log from open to close. Captures the line that created the log, for the warning."""

    def __init__(self, engine: Engine) -> None:
        self._made_at = users_line()
        self._engine = engine
        self._watching: weakref.finalize[..., Any] | None = None

    def watch(self, use: Use) -> None:
        """Watch the log until ``over`` is called, or until no worker, handle or log references ``use``."""
        self._watching = weakref.finalize(use, _forget, self._engine, *self._made_at)
        self._watching.atexit = False  # At exit, the engine's own handler closes it cleanly.
        self._engine.forgotten = partial(_warn, self._engine.store.name, *self._made_at)

    def over(self) -> None:
        """Stop watching, because the log is being closed."""
        if self._watching is not None:
            self._watching.detach()


def _forget(engine: Engine, file: str, line: int) -> None:
    """Shut down a log that has become unreachable without being closed."""
    telemetry.unwatch(engine.store)
    engine.forget()
    if not engine.inherited:
        _warn(engine.store.name, file, line)


def _warn(store: str, file: str, line: int) -> None:
    message = (
        f"the log on {store} was never closed: use 'with EffectLog(...)' or 'async with', or close it. "
        "Every acknowledged write is stored, but a run in progress is treated as crashed"
    )
    warnings.warn_explicit(message, ResourceWarning, file, line)
