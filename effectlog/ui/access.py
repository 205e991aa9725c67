"""Authorizes every page view and action through the application's callback."""

from __future__ import annotations

from enum import StrEnum
from inspect import isawaitable
from typing import TYPE_CHECKING, TypeAlias

from starlette.exceptions import HTTPException

from effectlog.errors import RunNotFound
from effectlog.runs.send import not_found

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable

    from starlette.requests import Request

    from effectlog.runs.service import RunService
    from effectlog.store.rows import StoredRun


class Action(StrEnum):
    """A permission that a visitor can have."""

    LOOK = "look"
    VALUES = "values"
    """Permission to see arguments, results and tracebacks."""
    APPROVE = "approve"
    RESOLVE = "resolve"
    RETRY = "retry"
    CANCEL = "cancel"
    PAUSE = "pause"


Authorize: TypeAlias = "Callable[[Request, str, str], str | Awaitable[str | None] | None]"
"""``authorize(request, action, name)`` returns the user name to store with decisions, or None to deny.

``name`` is the name of the effect or task, or empty if the action applies to all effects or tasks.
"""


class Visitor:
    """The sender of an HTTP request."""

    def __init__(self, request: Request) -> None:
        self._request = request
        self._authorize: Authorize = request.app.state.authorize

    async def name_for(self, action: Action, name: str = "") -> str | None:
        """Return the visitor's name if the action is allowed, otherwise None."""
        answer = self._authorize(self._request, action.value, name)
        return await answer if isawaitable(answer) else answer

    async def may(self, action: Action, name: str = "") -> bool:
        """Whether the visitor may perform the action. Used to hide forms that would be refused."""
        return bool(await self.name_for(action, name))

    async def may_each(self, action: Action, names: Iterable[str]) -> dict[str, bool]:
        """Return whether the action is allowed for each name, checking each distinct name once."""
        return {name: await self.may(action, name) for name in dict.fromkeys(names)}

    async def require(self, action: Action, name: str = "") -> str:
        """Return the visitor's name, or raise HTTPException 403 if the action is not allowed."""
        if who := await self.name_for(action, name):
            return who
        raise _refusal(action, name)

    async def run(self, run_id: str) -> StoredRun:
        """Load a run. The caller must still check the visitor's permissions for that run.

        A missing run raises RunNotFound if the visitor may view runs, and HTTPException 403 otherwise.
        """
        log: RunService = self._request.app.state.log.run_service
        try:
            return await log.stored(run_id)
        except RunNotFound:
            await self.require(Action.LOOK)
            raise

    async def require_of(self, run: StoredRun, action: Action, name: str) -> str:
        """Like ``require``, but a visitor who may not view the run gets the error for a missing run."""
        if who := await self.name_for(action, name):
            return who
        if not await self.may(Action.LOOK, run.row.task):
            await self.require(Action.LOOK)
            raise not_found(run.row.id)
        raise _refusal(action, name)


def _refusal(action: Action, name: str) -> HTTPException:
    what = f" {name}" if name else ""
    return HTTPException(403, f"You may not {action.value}{what} here.")
