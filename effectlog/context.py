"""Tracks which attempt and which effect request the running code belongs to.

The context variable and its accessors only report state. They must not make decisions.
"""

from __future__ import annotations

import contextlib
import contextvars
import threading
import uuid
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ParamSpec, Protocol, TypeVar

from msgspec import Struct

from effectlog.clock import utc
from effectlog.errors import EffectConflict, NotInAttempt

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from datetime import datetime

    from effectlog.contract import Destination
    from effectlog.store.commands import Chain, Fence
    from effectlog.store.rows import RequestClock, StoredRun

P = ParamSpec("P")
R = TypeVar("R")


class RunningAttempt(Protocol):
    """The interface of an attempt for the code that runs inside it. A higher layer implements it."""

    run: StoredRun
    fence: Fence
    chain: Chain
    """The attempt's ordered writes. A run that the attempt creates must not be committed before them."""
    lease_until: float
    view: CurrentAttempt
    runtime: Any
    """The ``Runtime`` of the attempt's log. Typed as ``Any`` because a higher layer defines the class."""

    @property
    def waits(self) -> BoundCalls: ...

    @property
    def run_id(self) -> str: ...

    @property
    def trace(self) -> str | None:
        """The attempt's serialized span context, which is stored with the runs that the attempt creates."""
        ...

    def check_way(self) -> None:
        """Raise the matching ``EffectLogControl`` exception if the task body may no longer start work."""
        ...

    def call_effect(self, call: Any) -> Any:
        """Execute an effect call or a wait. Return its result if it is sync, or a coroutine if async."""
        ...


class BoundCalls(Protocol):
    """Counts active calls of ``CurrentAttempt.bind`` functions. A run is not parked during such a call."""

    bound_calls: int


class Request(Struct):
    """An effect request that is being executed, inside or outside an attempt."""

    attempt: RunningAttempt | None
    key: str = ""
    destination: Destination | None = None
    first_request: RequestClock | None = None
    _operation_id: str | None = None
    operation_id_read: bool = False
    """Whether the operation id was read, and so may have been sent with the request."""
    transaction: Any = None
    """The connection that holds the open transaction while a transactional effect runs."""
    spec: Any = None
    """The ``EffectSpec``, set only inside an attempt. Typed as ``Any`` because a higher layer defines it."""
    sends_once: bool = True
    """Whether clients refuse a second request with this operation id. A look-up may send many requests."""
    first_sent: Any = None
    """The client's record of the first request that it sent with this operation id."""
    stamped: tuple[str, bytes] | None = None
    """Identifies the email that was given this operation's ``Message-ID``."""
    status: int | None = None
    """The status of the destination's latest response, if a client recorded it."""
    refused: EffectConflict | None = None
    """The error with which a client refused a second request with this operation id."""

    @property
    def first_request_at(self) -> datetime | None:
        """When the operation's first request was made, in UTC; None outside an attempt."""
        return None if self.first_request is None else utc(self.first_request.wall)

    @property
    def operation_id(self) -> str:
        """The operation id. Inside an attempt it is stable; outside, each call gets one new UUID."""
        self.operation_id_read = True
        if self._operation_id is None:
            self._operation_id = str(uuid.uuid4())
        return self._operation_id

    def is_own_key(self, key: object) -> bool:
        """Whether ``key`` is this request's operation id rather than a key that the caller chose."""
        return self._operation_id is not None and key == self._operation_id


@dataclass(frozen=True, slots=True)
class CurrentAttempt:
    """Information about the current attempt, for task and effect code."""

    run_id: str
    number: int
    task: str
    worker: str
    deadline: datetime | None
    """When the attempt times out, in UTC; None without a ``timeout``. Suspending the process delays it."""

    def bind(self, function: Callable[P, R]) -> Callable[P, R]:
        """Wrap ``function`` so that it runs in this attempt on any thread, such as in your own thread pool.

        Every call runs in a fresh copy of the context that ``bind`` was called in.
        """
        context = contextvars.copy_context()
        attempt = attempt_or_none()

        def bound(*args: P.args, **kwargs: P.kwargs) -> R:
            with _counted_call(attempt):
                return context.copy().run(function, *args, **kwargs)

        return bound


_counting = threading.Lock()


@contextlib.contextmanager
def _counted_call(attempt: RunningAttempt | None) -> Iterator[None]:
    """Count a call of a bound function as active during the block. Safe to use on any thread."""
    if attempt is None:
        yield
        return
    with _counting:
        attempt.waits.bound_calls += 1
    try:
        yield
    finally:
        with _counting:
            attempt.waits.bound_calls -= 1


place: contextvars.ContextVar[RunningAttempt | Request | None] = contextvars.ContextVar(
    "effectlog_place", default=None
)
"""The current attempt (in a task body), the current request (in an effect function), or None."""
running_attempts = 0
"""The number of attempts running in this process. Used to warn about effects called outside them."""


def operation_id() -> str:
    """Return the current operation's id. Send it to the destination as the idempotency key.

    The id is the same in every attempt, on every worker and after every crash. An effect that is called
    outside any attempt gets a new UUID for each call. Raises NotInAttempt outside an effect.
    """
    here = place.get()
    if isinstance(here, Request):
        return here.operation_id
    raise NotInAttempt(
        "operation_id() was called outside an effect: call it inside a function decorated with @effect. In "
        "a thread of your own, wrap that function with current_attempt().bind(...)"
    )


def current_request() -> Request | None:
    """Return the current request, so that a client can send its operation id; None outside an effect."""
    here = place.get()
    return here if isinstance(here, Request) else None


def current_transaction() -> Any:
    """Return the connection that a transactional effect uses to write to the store's database.

    The connection has an open transaction, so your writes commit atomically with the effect's completed
    record. The transaction commits when the function returns and rolls back when the function raises. The
    connection is an ``asyncpg.Connection`` on PostgreSQL and a ``sqlite3.Connection`` on SQLite. Raises
    NotInAttempt outside a transactional effect, or if the effect was called outside any attempt.
    """
    here = place.get()
    if isinstance(here, Request) and here.transaction is not None:
        return here.transaction
    raise NotInAttempt(
        "current_transaction() works only in an effect declared with @effect(..., transactional=True) that "
        "a worker or log.run(...) executes; elsewhere open a connection of your own"
    )


def attempt_or_none() -> RunningAttempt | None:
    """Return the attempt that is executing the current task body or effect, or None."""
    here = place.get()
    return here.attempt if isinstance(here, Request) else here


def current_attempt() -> CurrentAttempt:
    """Return the current attempt. Works in tasks, in effects and in threads they start with ``to_thread``.

    Raises NotInAttempt outside an attempt.
    """
    attempt = attempt_or_none()
    if attempt is None:
        raise NotInAttempt(
            "current_attempt() was called outside any attempt: call it inside a task that a worker or "
            "log.run(...) executes; a thread of your own needs current_attempt().bind(function)"
        )
    return attempt.view
