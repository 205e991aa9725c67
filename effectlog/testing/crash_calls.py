"""Counts effect calls, injects faults and detects other network use during a crash matrix."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import threading
from collections import Counter
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from effectlog.context import Request, place
from effectlog.decorators.registry import registered
from effectlog.engine.queue import ENGINE_THREAD
from effectlog.log import EffectLog
from effectlog.worker.worker import Worker

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from effectlog.decorators.spec import EffectSpec

LOST_ANSWER = "lost answer"
DESTINATION_DOWN = "destination down"

_NETWORK_EVENTS = frozenset({"socket.connect", "http.client.send", "smtplib.send", "subprocess.Popen"})


@dataclass(slots=True)
class Calls:
    """One run's calls of effect functions, by effect key."""

    requests: Counter[str] = field(default_factory=Counter)
    accepted: Counter[str] = field(default_factory=Counter)
    """Calls that returned or were cancelled; a destination without deduplication would apply each of them."""
    keyed: set[str] = field(default_factory=set)
    """Effects whose function read the operation id, and so could send it as an idempotency key."""
    specs: dict[str, EffectSpec] = field(default_factory=dict)
    outside: set[str] = field(default_factory=set)
    """Network and subprocess calls that the task body made outside any effect."""
    fault: tuple[str, str] | None = None
    """The single fault to inject, as (effect key, fault kind)."""

    @contextlib.contextmanager
    def around(self, request: Request) -> Iterator[None]:
        """Count one call of an effect function and inject its fault, if any. Child runs are ignored."""
        if request.attempt is not None and request.attempt.run.parent_id is not None:
            yield
            return
        self.requests[request.key] += 1
        self.specs[request.key] = request.spec
        if self._injects(request, DESTINATION_DOWN):
            raise ConnectionRefusedError(f"simulated: the destination of {request.key!r} is down")
        try:
            yield
        except asyncio.CancelledError:
            self.accepted[request.key] += request.transaction is None  # The request may have arrived.
            raise
        finally:
            if request.operation_id_read:
                self.keyed.add(request.key)
        self.accepted[request.key] += 1
        if self._injects(request, LOST_ANSWER):
            raise ConnectionResetError(f"simulated: the response to {request.key!r} was lost")

    def _injects(self, request: Request, kind: str) -> bool:
        """Whether to inject this kind of fault into the request. A fault is injected only once."""
        if self.fault != (request.key, kind):
            return False
        self.fault = None
        return True


class WatchedLog(EffectLog):
    """An ``EffectLog`` that counts effect function calls and skips the destinations' settle time.

    No request is still in transit when the next simulated process starts, so rounds don't need to wait.
    """

    def __init__(self, store: Any, calls: Calls, **options: Any) -> None:
        super().__init__(store, **options)
        self._runtime = replace(self._runtime, around_request=calls.around, longest_settle=0.0, patience=0.02)

    def worker_for(self, tasks: Iterable[str]) -> Worker:
        """Return a worker that executes only the declared tasks with these names."""
        declared = registered()
        specs = {name: declared[name] for name in tasks if name in declared}

        async def nothing() -> None:
            """Do nothing: this worker registers no subscriptions."""

        return Worker(
            self._runtime,
            lambda: specs,
            concurrency=len(specs) or 1,
            name=None,
            retention=None,
            drain=None,
            prepare=nothing,
            make_run=self._enqueuer.tick,
        )


_watching: list[Calls] = []


@contextlib.contextmanager
def recording_sends(calls: Calls) -> Iterator[Calls]:
    """Record network use by task bodies outside effects. Supports one crash matrix at a time."""
    _begin_auditing()
    _watching.append(calls)
    try:
        yield calls
    finally:
        _watching.remove(calls)


_auditing = False


def _begin_auditing() -> None:
    """Install the audit hook that detects network use.

    An audit hook can't be removed, so the hook is added once and does nothing between crash matrices.
    """
    global _auditing  # noqa: PLW0603 - the interpreter's hook list is global as well
    if not _auditing:
        _auditing = True
        sys.addaudithook(_audit_hook)


def _audit_hook(event: str, args: tuple[Any, ...]) -> None:
    if not _watching or event not in _NETWORK_EVENTS:
        return
    here = None if threading.current_thread().name == ENGINE_THREAD else place.get()
    if here is None or isinstance(here, Request):
        return
    target = args[1] if event == "socket.connect" else args[0]
    for calls in _watching:
        calls.outside.add(f"{event} {target if event == 'socket.connect' else ''}".strip())
