"""Defines the operations that an effect call waits for, each in a blocking and an async form.

``Call`` yields these operations from one generator, so its logic is written only once. ``run_blocking``
drives the generator for sync functions, and ``run_async`` drives it for async functions.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import threading
import time
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias

from msgspec import Struct

from effectlog.attempt import concurrent_work
from effectlog.attempt.attempt import record_failures
from effectlog.attempt.calls import InFlight, retrieve_exception, running_loop
from effectlog.attempt.concurrent_work import CallerLeft, result_of, shielded_from_anyio
from effectlog.context import Request, place
from effectlog.errors import EffectConflict, EffectLogControl, EffectLogError
from effectlog.store import commands as c
from effectlog.user_warnings import warn

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Generator
    from contextlib import AbstractContextManager

    from effectlog.attempt.attempt import Attempt
    from effectlog.store.rows import EffectRow


class Operation(Protocol):
    """One step of an effect call that can either block or be awaited."""

    def block(self) -> Any:
        """Perform the operation, blocking the current thread."""
        ...

    async def wait(self) -> Any:
        """Perform the operation on the running event loop."""
        ...


Operations: TypeAlias = "Generator[Operation, Any, Any]"


def run_blocking(attempt: Attempt, operations: Operations) -> Any:
    """Run the operations on the calling thread and return the generator's result."""
    try:
        operation = next(operations)
        while True:
            try:
                value = operation.block()
            except BaseException as error:
                operation = operations.throw(error)
            else:
                operation = operations.send(value)
    except StopIteration as end:
        return end.value
    except EffectLogControl:
        concurrent_work.wait_blocking(attempt)
        raise
    except RuntimeError as error:
        raised = _stop_of_users(error)
    raise raised


def _stop_of_users(error: RuntimeError) -> BaseException:
    """Unwrap a StopIteration from user code that the generator turned into a RuntimeError, if any."""
    cause = error.__cause__
    return (
        cause
        if isinstance(cause, StopIteration) and str(error) == "generator raised StopIteration"
        else error
    )


async def run_async(attempt: Attempt, operations: Operations, begun: Operation | None = None) -> Any:
    """Run the operations on the calling event loop and return the generator's result.

    If the generator has already started, ``begun`` is the operation that it is waiting for.
    """
    cancelled: asyncio.CancelledError | None = None
    try:
        operation = next(operations) if begun is None else begun
        while True:
            try:
                if _is_inquiry(operation):
                    value, cancelled = await _finish_shielded(attempt, operation, cancelled)
                elif cancelled is not None:
                    raise cancelled
                else:
                    value = await operation.wait()
            except CallerLeft as left:
                attempt.go_on(run_async(attempt, operations, Begun(left.request)))
                raise left.cancelled from None
            except BaseException as error:
                cancelled = None
                operation = operations.throw(error)
            else:
                operation = operations.send(value)
    except StopIteration as end:
        return end.value
    except EffectLogControl:
        if (task := asyncio.current_task()) is not None:
            task.add_done_callback(retrieve_exception)  # The body may have stopped awaiting this task.
        await concurrent_work.wait(attempt)
        raise


def _is_inquiry(operation: Operation) -> bool:
    """Whether the operation is part of an approval or a look-up, and so is useless if cancelled halfway."""
    if isinstance(operation, Commit):
        return type(operation.command) in _INQUIRIES
    return type(operation) in _INQUIRIES


async def _finish_shielded(
    attempt: Attempt, operation: Operation, cancelled: asyncio.CancelledError | None
) -> tuple[Any, asyncio.CancelledError | None]:
    """Finish the operation despite cancellation. Return its result and any deferred CancelledError."""
    task = asyncio.ensure_future(operation.wait())
    with shielded_from_anyio():
        while not task.done():
            try:
                await asyncio.wait({task})
            except asyncio.CancelledError as error:
                cancelled = error
                if attempt.interrupted:
                    task.cancel()
    return task.result(), cancelled


class Commit(Struct):
    """Wait until a command is durable or refused. Returns its outcome."""

    attempt: Attempt
    command: c.Command

    def block(self) -> c.Outcome:
        attempt = self.attempt
        record_failures(attempt)
        return attempt.engine.commit_sync(self.command, until=attempt.lease_until, chain=attempt.chain)[0]

    async def wait(self) -> c.Outcome:
        attempt = self.attempt
        record_failures(attempt)
        return (await attempt.engine.submit(self.command, until=attempt.lease_until, chain=attempt.chain))[0]


class Sleep(Struct):
    """Wait this many seconds, or until the attempt begins to end."""

    attempt: Attempt
    seconds: float

    def block(self) -> None:
        self.attempt.wait_for_stop(self.seconds)

    async def wait(self) -> None:
        # Ending the attempt cancels the sleeping task, so a plain sleep is enough. A task that user code has
        # shielded wakes up by its deadline at the latest.
        deadline = time.monotonic() + self.seconds
        # Poll instead of awaiting an asyncio event, because any thread may end the attempt.
        attempt = self.attempt
        while (left := deadline - time.monotonic()) > 0 and attempt.stop_reason is None:  # noqa: ASYNC110
            await asyncio.sleep(min(left, 0.1))


class Join(Struct):
    """Wait until another call with the same key in this attempt has finished."""

    other: InFlight
    key: str

    def block(self) -> None:
        if self.other.loop is not None and self.other.loop is running_loop():
            raise EffectConflict(
                f"effect key {self.key!r} is being requested by an async effect on this very loop, and a "
                "sync call can't wait for it here; await the first call before making the second",
                effect_key=self.key,
            )
        self.other.over().result()

    async def wait(self) -> None:
        # Shield the shared future, so that cancelling one waiter doesn't cancel the others.
        await asyncio.shield(asyncio.wrap_future(self.other.over()))


_NOTHING = contextlib.nullcontext()


class Begun(Struct):
    """Wait for a running request whose caller was cancelled."""

    request: asyncio.Task[Any]

    def block(self) -> Any:
        raise NotImplementedError("the caller of a sync effect can't be cancelled")

    async def wait(self) -> Any:
        return await self.request


class Invoke(Struct):
    """Call the effect's function as one request and return its result."""

    attempt: Attempt
    request: Request
    function: Callable[..., Any]
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    timeout: float | None
    name: str
    observed: AbstractContextManager[None]

    def block(self) -> Any:
        token = place.set(self.request)
        began = time.monotonic()
        try:
            with self.observed, self._around():
                return self.function(*self.args, **self.kwargs)
        finally:
            place.reset(token)
            self._report_overrun(time.monotonic() - began)

    async def wait(self) -> Any:
        if self.attempt.waits.in_body:
            return await self.call()
        return await result_of(self.attempt, self.request.key, self.call())

    async def call(self) -> Any:
        """Call the function in the running task, which can be cancelled."""
        token = place.set(self.request)
        try:
            with self.observed:
                return await (self._function() if self.timeout is None else self._wait_in_time(self.timeout))
        finally:
            place.reset(token)

    async def _function(self) -> Any:
        with self._around():
            return await self.function(*self.args, **self.kwargs)

    def _around(self) -> AbstractContextManager[object]:
        around = self.attempt.runtime.around_request
        return _NOTHING if around is None else around(self.request)

    def _report_overrun(self, took: float) -> None:
        if self.timeout is None or took <= self.timeout or self._was_paused(took - self.timeout):
            return
        warn(
            f"sync effect {self.name} took {took:.3f} s with timeout={self.timeout:g}; sync code can't be "
            f"interrupted, so give its client a timeout of its own",
            self.function,
            **self.attempt.extra,
        )

    def _was_paused(self, seconds: float) -> bool:
        """Whether the process was suspended for at least this many seconds during the attempt."""
        attempt = self.attempt
        if attempt.notice_pause is not None:
            with contextlib.suppress(EffectLogError):
                attempt.engine.call(attempt.notice_pause()).result()
        return attempt.pause_credit >= seconds

    async def _wait_in_time(self, timeout: float) -> Any:
        began = time.monotonic()
        loop = asyncio.get_running_loop()
        limit = asyncio.timeout(None)
        timer = self.attempt.timer(timeout, lambda: limit.reschedule(loop.time()))
        try:
            async with limit:
                return await self._function()
        except TimeoutError as error:
            if not limit.expired():
                raise
            raise TimeoutError(
                f"effect {self.name} was cancelled after {time.monotonic() - began:.3f} s "
                f"(timeout={timeout:g}); whether it happened is unknown"
            ) from error
        finally:
            timer.cancel()


class Ask(Struct):
    """Call a look-up function and return its result. Any effect can have a sync or an async look-up."""

    request: Request
    function: Callable[..., Any]
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    timeout: float
    """Seconds to wait before raising TimeoutError. A sync look-up can't be interrupted."""

    def _call(self) -> Any:
        token = place.set(self.request)
        try:
            return self.function(*self.args, **self.kwargs)
        finally:
            place.reset(token)

    def block(self) -> Any:
        answer = self._call()
        if not inspect.isawaitable(answer):
            return answer
        # This thread may already be running an event loop, so run the look-up in a new thread and loop.
        outcome: Future[Any] = Future()
        thread = threading.Thread(target=_run_alone, args=(answer, self.request, outcome), daemon=True)
        thread.start()
        return outcome.result(self.timeout)

    async def wait(self) -> Any:
        async with asyncio.timeout(self.timeout):
            return await self._answer()

    async def _answer(self) -> Any:
        if inspect.iscoroutinefunction(self.function):
            token = place.set(self.request)
            try:
                return await self.function(*self.args, **self.kwargs)
            finally:
                place.reset(token)
        answer = await asyncio.to_thread(self._call)
        return await answer if inspect.isawaitable(answer) else answer


class Reread(Struct):
    """Read an effect's current row from the store. Returns None if there is no row."""

    attempt: Attempt
    key: str

    async def _read(self) -> EffectRow | None:
        stored = await self.attempt.engine.store.get(self.attempt.run_id)
        found = stored.effects if stored is not None else []
        return next((effect for effect in found if effect.key == self.key), None)

    def block(self) -> EffectRow | None:
        return self.attempt.engine.call(self._read()).result()

    async def wait(self) -> EffectRow | None:
        return await self.attempt.engine.read(self._read())


class ReadRun(Struct):
    """Read the whole run from the store and update the attempt's effects and marks."""

    attempt: Attempt

    async def _read(self) -> None:
        stored = await self.attempt.engine.store.get(self.attempt.run_id)
        if stored is not None:
            for effect in stored.effects:
                self.attempt.learn(effect)
            for mark in stored.marks:
                self.attempt.waits.learn(mark)

    def block(self) -> None:
        self.attempt.engine.call(self._read()).result()

    async def wait(self) -> None:
        await self.attempt.engine.read(self._read())


class FindDead(Struct):
    """Query the store for the subset of these owners that are known to be dead."""

    attempt: Attempt
    owners: frozenset[str]

    def _ask(self) -> Coroutine[Any, Any, frozenset[str]]:
        return self.attempt.engine.store.liveness.dead(self.owners)

    def block(self) -> frozenset[str]:
        return self.attempt.engine.call(self._ask()).result()

    async def wait(self) -> frozenset[str]:
        return await self.attempt.engine.read(self._ask())


_INQUIRIES: frozenset[type] = frozenset({c.Ask, c.SettleEffect, Ask, FindDead, Reread})


def _run_alone(awaitable: Any, request: Request, outcome: Future[Any]) -> None:
    async def main() -> Any:
        place.set(request)
        return await awaitable

    try:
        outcome.set_result(asyncio.run(main()))
    except BaseException as error:
        outcome.set_exception(error)
