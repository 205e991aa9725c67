"""Lets a test start a simulated destination, control it and read its counts.

All calls use HTTP, so the API is the same whether the destination runs in a thread or in a separate process.
The calls block. In a coroutine whose event loop also sends the requests, use ``await
asyncio.to_thread(destination.wait_for_requests, 1)``.

Invariant: leaving the ``with`` block stops the destination, its threads and its process.
"""

from __future__ import annotations

import json
import subprocess
import sys
from contextlib import ExitStack
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Final, Self
from urllib.parse import urlencode, urlsplit

from effectlog._base.contract import Destination
from effectlog.clock import Duration, in_seconds
from effectlog.errors import ConfigurationError
from effectlog.testing.destinations.server import (
    KEY_HEADER,
    KINDS,
    DestinationServer,
    EffectSeen,
    Fault,
    RequestSeen,
)

_FIRST_ERROR: Final = 400
_TIMED_OUT: Final = 408


class AnswerError(Exception):
    """The destination responded with an error. ``status_code`` and ``body`` hold the response."""

    def __init__(self, status_code: int, body: Any) -> None:
        super().__init__(status_code, body)
        self.status_code = status_code
        self.body = body


def send(url: str, payload: dict[str, Any], *, key: str | None = None, timeout: Duration = 10.0) -> Any:
    """POST one request and return the decoded response, so that test effects need no HTTP client.

    Raises:
        AnswerError: the destination responded with an error status.
        OSError, http.client.HTTPException: no response arrived, so the outcome is unknown.
    """
    headers = {"Content-Type": "application/json"} | ({} if key is None else {KEY_HEADER: key})
    status, answer = _call(url, "POST", json.dumps(payload), headers, in_seconds(timeout))
    if status >= _FIRST_ERROR:
        raise AnswerError(status, answer)
    return answer


class CountingDestination:
    """A simulated destination that counts requests and accepted effects separately.

    Args:
        kind: a key of ``effectlog.testing.destinations.KINDS``.
        db: the SQLite file for the destination's records, which are kept in memory by default.
        process: run the destination in a separate process instead of a thread.
        remembers: overrides how long the destination really keeps a key (seconds or a timedelta).
        index_lag: overrides the delay before a look-up can find an effect.
    """

    def __init__(
        self,
        kind: str = "replay",
        *,
        db: str | Path = ":memory:",
        process: bool = False,
        remembers: Duration | None = None,
        index_lag: Duration | None = None,
    ) -> None:
        if kind not in KINDS:
            raise ConfigurationError(f"no destination is simulated as {kind!r}; there are {', '.join(KINDS)}")
        self.kind = kind
        self.url = ""
        """The address to send requests to, once the ``with`` block has started the destination."""
        self._behaviour = KINDS[kind].changed(remembers=remembers, index_lag=index_lag)
        self._db = str(db)
        self._start = self._start_process if process else self._start_thread
        self._running = ExitStack()

    @property
    def contract(self) -> Destination:
        """The destination's documented contract. Pass it as ``destination=`` when declaring an effect."""
        return self._behaviour.contract

    def __enter__(self) -> Self:
        self._start()
        return self

    def __exit__(self, *_: object) -> None:
        self._running.close()

    def requests(self) -> list[RequestSeen]:
        """Return every request that arrived, regardless of its outcome."""
        return self.wait_for_requests(0)

    def effects(self) -> list[EffectSeen]:
        """Return every effect that the destination accepted."""
        return self.wait_for_effects(0)

    def requests_for(self, operation: str) -> list[RequestSeen]:
        """Return the requests whose JSON body has this value in its ``operation`` field."""
        return [request for request in self.requests() if request.operation == operation]

    def effects_for(self, operation: str) -> list[EffectSeen]:
        """Return the accepted effects whose JSON body has this value in its ``operation`` field."""
        return [effect for effect in self.effects() if effect.operation == operation]

    def wait_for_requests(self, count: int, timeout: Duration = 10.0) -> list[RequestSeen]:
        """Return all requests once ``count`` have arrived. Raise TimeoutError after ``timeout`` seconds."""
        return [RequestSeen(**request) for request in self._wait("requests", count, in_seconds(timeout))]

    def wait_for_effects(self, count: int, timeout: Duration = 10.0) -> list[EffectSeen]:
        """Return all effects once ``count`` are accepted. Raise TimeoutError after ``timeout`` seconds."""
        return [EffectSeen(**effect) for effect in self._wait("effects", count, in_seconds(timeout))]

    def look_up(self, operation: str) -> list[EffectSeen]:
        """Search the destination for an operation's effects. Effects newer than the index lag are missed."""
        query = urlencode({"operation": operation})
        status, found = _call(f"{self.url}/effects?{query}", "GET")
        if status >= _FIRST_ERROR:
            raise AnswerError(status, found)
        return [EffectSeen(**effect) for effect in found]

    def lose_next_answer(self, times: int = 1) -> None:
        """Let the next request take effect, then drop its connection instead of responding."""
        self.next_request(Fault(lose=True), times)

    def next_request(self, fault: Fault, times: int = 1) -> None:
        """Queue a fault for the next ``times`` requests that don't have a fault yet."""
        self._order(fault=fault.to_json(), times=times)

    def release(self) -> None:
        """End the current or next delay of each request that has arrived."""
        self._order(release=True)

    def advance(self, duration: Duration) -> None:
        """Advance the destination's clock, so that keys age and the search index catches up."""
        self._order(advance=in_seconds(duration))

    def forget_keys(self) -> None:
        """Make the destination forget all idempotency keys immediately."""
        self._order(forget_keys=True)

    def _order(self, **order: Any) -> None:
        status, answer = _call(f"{self.url}/_control", "POST", json.dumps(order))
        if status >= _FIRST_ERROR:
            raise AnswerError(status, answer)

    def _wait(self, what: str, count: int, timeout: float) -> list[dict[str, Any]]:
        query = urlencode({"count": count, "timeout": timeout})
        status, seen = _call(f"{self.url}/_control/{what}?{query}", "GET", timeout=timeout + 10)
        if status == _TIMED_OUT:
            raise TimeoutError(f"{len(seen)} {what} after {timeout} s instead of {count}: {seen}")
        found: list[dict[str, Any]] = seen
        return found

    def _start_thread(self) -> None:
        server = DestinationServer(self._behaviour, db=self._db)
        server.start()
        self._running.callback(server.close)
        self.url = server.url

    def _start_process(self) -> None:
        durations = {"--remembers": self._behaviour.remembers, "--index-lag": self._behaviour.index_lag}
        options = [
            f"{name}={value.total_seconds()}" for name, value in durations.items() if value is not None
        ]
        command = [sys.executable, "-m", "effectlog.testing.destinations", f"--kind={self.kind}", *options]
        process = self._running.enter_context(
            subprocess.Popen(  # noqa: S603 - our own module
                [*command, f"--db={self._db}"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            )
        )
        assert process.stdout is not None  # noqa: S101 - for type checkers: stdout is a pipe
        self.url = process.stdout.readline().strip()
        if not self.url:
            raise RuntimeError(f"the destination did not start: {' '.join(command)}")


def _call(
    url: str,
    method: str,
    body: str | None = None,
    headers: dict[str, str] | None = None,
    timeout: float = 10.0,
) -> tuple[int, Any]:
    parts = urlsplit(url)
    connection = HTTPConnection(parts.hostname or "", parts.port, timeout=timeout)
    try:
        path = f"{parts.path or '/'}{'?' + parts.query if parts.query else ''}"
        connection.request(method, path, body, headers or {})
        response = connection.getresponse()
        return response.status, json.loads(response.read())
    finally:
        connection.close()
