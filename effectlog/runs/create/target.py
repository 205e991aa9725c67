"""Define how new runs are stored: by the engine, or in the caller's transaction."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol, TypeVar, cast

from effectlog.attempt.marks import record_failures
from effectlog.context import Request, place
from effectlog.errors import ConfigurationError

if TYPE_CHECKING:
    from collections.abc import Coroutine

    from effectlog.attempt.attempt import Attempt
    from effectlog.context import RunningAttempt
    from effectlog.engine.engine import Engine
    from effectlog.store import commands as c

T = TypeVar("T")


class Target(Protocol):
    """Stores new runs. A child run is stored after all earlier records of the attempt that creates it."""

    async def apply(self, *commands: c.CreateRuns, attempt: RunningAttempt | None) -> list[c.Outcome]: ...
    async def read(self, coroutine: Coroutine[Any, Any, T]) -> T: ...


class ByEngine:
    """Stores new runs in the engine's own transactions, which commit before ``apply`` returns."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    async def apply(self, *commands: c.CreateRuns, attempt: RunningAttempt | None) -> list[c.Outcome]:
        """Commit the commands. Raises ConfigurationError inside a transactional effect."""
        _check_no_transaction()
        before_children(attempt)
        return await self._engine.commit(*commands, chain=None if attempt is None else attempt.chain)

    async def read(self, coroutine: Coroutine[Any, Any, T]) -> T:
        return await self._engine.read(coroutine)


def before_children(attempt: RunningAttempt | None) -> None:
    """Record the failures of awaited runs first, because the new child run may be a reaction to them."""
    if attempt is not None:
        record_failures(cast("Attempt", attempt))


def _check_no_transaction() -> None:
    """Raise in a transactional effect: a separate commit would survive its rollback, or block on SQLite."""
    here = place.get()
    if isinstance(here, Request) and here.transaction is not None:
        raise ConfigurationError(
            "a transactional effect must create runs in its own transaction: use "
            "log.within(current_transaction()), or log.sync.within(...) in a sync effect"
        )
