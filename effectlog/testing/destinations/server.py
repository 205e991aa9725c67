"""A simulated destination: its kinds, its ledger, how it handles a request, and its HTTP server."""

from __future__ import annotations

import argparse
import json
import socket
import sqlite3
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass, field, replace
from datetime import date, timedelta
from http.server import BaseHTTPRequestHandler
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import parse_qsl, urlsplit

from effectlog._base.contract import Destination, Verdict
from effectlog._base.http_server import PromptServer
from effectlog.clock import Duration, as_timedelta, in_seconds
from effectlog.destinations.responses import by_code, read_answer

# --- Kinds of destination -----------------------------------------------------------------------------------
# A ``Behaviour`` describes how the server really acts, and its ``contract`` holds the server's promises. Two
# kinds are deliberately misleading. ``forgets`` drops its keys long before its documented retention ends.
# With ``late``, the first request takes effect only after a look-up has searched for it.
# Invariant: every kind except ``forgets`` honours its contract.

KEY_HEADER: Final = "Idempotency-Key"
IN_FLIGHT: Final = "request_in_flight"
KEY_MISUSED: Final = "key_used_with_other_parameters"
EXISTS: Final = "already_exists"
_NEW_KEY: Final = "take_a_new_key"
_NOTHING: Final = timedelta(0)


def _existing(error: BaseException) -> Any:
    return read_answer(error).find("existing")


_CLASSIFY: Final = by_code(
    (Verdict.IN_FLIGHT, 409, IN_FLIGHT),
    (Verdict.KEY_MISUSED, 400, KEY_MISUSED),
    (Verdict.APPLIED, 409, EXISTS),
    (Verdict.NOT_APPLIED, 422, _NEW_KEY),
)


@dataclass(frozen=True, slots=True)
class Behaviour:
    """The behaviour of a simulated destination.

    Args:
        contract: the documented contract. ``contract.on_repeat`` also sets how repeated requests are handled.
        remembers: how long the destination really keeps an idempotency key.
        stores_below: responses with a lower HTTP status are stored with the key and returned for repeats.
        asks_new_key: whether the destination refuses a key that a failed request has used.
        index_lag: the delay before a look-up can find an effect, or ``None`` if look-ups are unsupported.
        lands_after_look_up: whether an operation's first request takes effect only after a look-up for it.
    """

    contract: Destination
    remembers: timedelta = timedelta(hours=24)
    stores_below: int = 500
    asks_new_key: bool = False
    index_lag: timedelta | None = _NOTHING
    lands_after_look_up: bool = False

    if TYPE_CHECKING:  # Durations are accepted as seconds or timedelta, and stored as timedelta.

        def __init__(
            self,
            contract: Destination,
            remembers: Duration = timedelta(hours=24),
            stores_below: int = 500,
            asks_new_key: bool = False,
            index_lag: Duration | None = _NOTHING,
            lands_after_look_up: bool = False,
        ) -> None: ...

    def __post_init__(self) -> None:
        object.__setattr__(self, "remembers", as_timedelta(self.remembers))
        if self.index_lag is not None:
            object.__setattr__(self, "index_lag", as_timedelta(self.index_lag))

    def changed(self, *, remembers: Duration | None = None, index_lag: Duration | None = None) -> Behaviour:
        """Return a copy with these durations (seconds or timedelta). ``None`` keeps the current value."""
        return replace(
            self,
            remembers=self.remembers if remembers is None else as_timedelta(remembers),
            index_lag=self.index_lag if index_lag is None else as_timedelta(index_lag),
        )


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault to inject into one future request.

    Args:
        applies: whether the request takes effect despite the fault.
        lose: drop the connection instead of responding.
        status: respond with this HTTP status instead of success.
        code: the error code in the response, if ``status`` is set.
        delay_before: seconds (or a timedelta) between receiving the request and letting it take effect.
        delay_after: the delay between the effect and the response. ``release()`` ends both delays early.
    """

    applies: bool = True
    lose: bool = False
    status: int | None = None
    code: str = "simulated_failure"
    delay_before: float = 0.0
    delay_after: float = 0.0

    if TYPE_CHECKING:  # Durations are accepted as seconds or timedelta, and stored as seconds.

        def __init__(
            self,
            applies: bool = True,
            lose: bool = False,
            status: int | None = None,
            code: str = "simulated_failure",
            delay_before: Duration = 0.0,
            delay_after: Duration = 0.0,
        ) -> None: ...

    def __post_init__(self) -> None:
        object.__setattr__(self, "delay_before", in_seconds(self.delay_before))
        object.__setattr__(self, "delay_after", in_seconds(self.delay_after))

    def to_json(self) -> dict[str, Any]:
        """Return the fields as a dict."""
        return asdict(self)


def _contract(kind: str, **fields: Any) -> Destination:
    keyed = fields.get("on_repeat") != "ignores"
    defaults: dict[str, Any] = {
        "key_field": KEY_HEADER if keyed else None,
        "retention": timedelta(hours=24) if keyed else None,
        "settle": _NOTHING,
        "in_flight_wait": timedelta(seconds=0.05),
        "failure_rule": "forgotten",
        "source": "effectlog.testing.destinations",
        "checked_on": date(2026, 11, 1),
        "classify": _CLASSIFY,
        "existing": _existing,
    }
    return Destination(f"simulated/{kind}", **(defaults | fields))


_SEARCH: Final = "GET /effects?operation=…"
_LAG: Final = timedelta(seconds=30)

KINDS: Final[dict[str, Behaviour]] = {
    "replay": Behaviour(_contract("replay")),
    "replay_errors": Behaviour(_contract("replay_errors", failure_rule="replayed"), stores_below=600),
    "success_only": Behaviour(_contract("success_only"), stores_below=300),
    "new_key": Behaviour(_contract("new_key", failure_rule="new_key"), stores_below=300, asks_new_key=True),
    "current": Behaviour(_contract("current", on_repeat="returns_current")),
    "reject": Behaviour(_contract("reject", on_repeat="rejects")),
    "drop": Behaviour(
        _contract("drop", on_repeat="drops", retention=timedelta(minutes=5)),
        remembers=timedelta(minutes=5),
        index_lag=None,
    ),
    "look_up": Behaviour(
        _contract("look_up", on_repeat="ignores", settle=_LAG, look_up=_SEARCH), index_lag=_LAG
    ),
    "blind": Behaviour(_contract("blind", on_repeat="ignores"), index_lag=None),
    "forgets": Behaviour(_contract("forgets"), remembers=timedelta(hours=1)),
    "late": Behaviour(_contract("late", on_repeat="ignores", look_up=_SEARCH), lands_after_look_up=True),
}
"""The ``Behaviour`` of each kind of simulated destination, by name. ``"replay"`` returns the first response
for a repeated key. ``"look_up"`` ignores keys but can be searched. ``"blind"`` offers neither. The other
kinds vary how failures and repeats are answered, how long keys are kept, or when a request takes effect.
"""

# --- The ledger ---------------------------------------------------------------------------------------------
# Requests and accepted effects are recorded separately, because tests compare the two counts. The
# destination's database is separate from the task store, so no transaction spans both.
# Invariant: an effect, its key and the request's outcome are written in one transaction. Keys are unique, so
# exactly one of any concurrent requests with the same key takes effect.

_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS requests (
    id INTEGER PRIMARY KEY, at REAL NOT NULL, operation TEXT NOT NULL, key TEXT, body TEXT NOT NULL,
    outcome TEXT NOT NULL CHECK (outcome IN
        ('received', 'accepted', 'duplicate', 'in_flight', 'misused', 'refused', 'failed'))
);
CREATE TABLE IF NOT EXISTS effects (
    id INTEGER PRIMARY KEY, at REAL NOT NULL, operation TEXT NOT NULL, key TEXT, body TEXT NOT NULL,
    request_id INTEGER NOT NULL UNIQUE REFERENCES requests (id)
);
CREATE TABLE IF NOT EXISTS keys (
    key TEXT PRIMARY KEY, first_at REAL NOT NULL, body TEXT NOT NULL,
    status INTEGER NOT NULL, answer TEXT NOT NULL, effect_id INTEGER UNIQUE REFERENCES effects (id)
);
"""


@dataclass(frozen=True, slots=True)
class RequestSeen:
    """A request that the destination received. ``at`` is a Unix timestamp from the destination's clock."""

    id: int
    at: float
    operation: str
    key: str | None
    body: dict[str, Any]
    outcome: str


@dataclass(frozen=True, slots=True)
class EffectSeen:
    """An effect that the destination accepted, such as a sent email or a payment."""

    id: int
    at: float
    operation: str
    key: str | None
    body: dict[str, Any]
    request_id: int


@dataclass(frozen=True, slots=True)
class _StoredKey:
    body: str
    status: int
    answer: dict[str, Any]
    effect_id: int | None


class Ledger:
    """The destination's database, with one connection and one mutex. Write only inside ``transaction``."""

    def __init__(self, path: str) -> None:
        self._mutex = threading.RLock()
        self._db = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
        self._db.row_factory = sqlite3.Row
        self._db.execute("PRAGMA journal_mode = WAL")
        self._db.execute("PRAGMA synchronous = NORMAL")  # a test's destination need not survive a power cut
        self._db.executescript(_SCHEMA)

    def close(self) -> None:
        with self._mutex:
            self._db.close()

    @contextmanager
    def transaction(self) -> Iterator[None]:
        with self._mutex:
            self._db.execute("BEGIN IMMEDIATE")
            try:
                yield
            except BaseException:
                self._db.execute("ROLLBACK")
                raise
            self._db.execute("COMMIT")

    def receive(self, at: float, operation: str, key: str | None, body: str) -> int:
        """Record the arrival of a request and return its id."""
        with self.transaction():
            return self._insert(
                "INSERT INTO requests (at, operation, key, body, outcome) VALUES (?, ?, ?, ?, 'received')",
                (at, operation, key, body),
            )

    def settle(self, request: int, outcome: str) -> None:
        self._db.execute("UPDATE requests SET outcome = ? WHERE id = ?", (outcome, request))

    def accept(self, request: int, at: float) -> int:
        """Turn a received request into an effect and return the effect's id."""
        self.settle(request, "accepted")
        return self._insert(
            "INSERT INTO effects (at, operation, key, body, request_id)"
            " SELECT ?, operation, key, body, id FROM requests WHERE id = ?",
            (at, request),
        )

    def remember(self, key: str, first_at: float, stored: _StoredKey) -> None:
        self._db.execute(
            "INSERT INTO keys (key, first_at, body, status, answer, effect_id) VALUES (?, ?, ?, ?, ?, ?)",
            (key, first_at, stored.body, stored.status, json.dumps(stored.answer), stored.effect_id),
        )

    def recall(self, key: str, oldest: float) -> _StoredKey | None:
        """Return the key's record if the key was first used after ``oldest``. Delete an older record."""
        self._db.execute("DELETE FROM keys WHERE key = ? AND first_at <= ?", (key, oldest))
        row = self._db.execute("SELECT * FROM keys WHERE key = ?", (key,)).fetchone()
        if row is None:
            return None
        return _StoredKey(row["body"], row["status"], json.loads(row["answer"]), row["effect_id"])

    def forget_keys(self) -> None:
        with self.transaction():
            self._db.execute("DELETE FROM keys")

    def requests(self) -> list[dict[str, Any]]:
        return self._all("requests")

    def effects(self) -> list[dict[str, Any]]:
        return self._all("effects")

    def _all(self, table: str) -> list[dict[str, Any]]:
        everything = f"SELECT * FROM {table} ORDER BY id"  # noqa: S608 - table names are constants
        with self._mutex:
            rows = self._db.execute(everything).fetchall()
        return [{**row, "body": json.loads(row["body"])} for row in rows]

    def _insert(self, statement: str, values: tuple[Any, ...]) -> int:
        row = self._db.execute(statement + " RETURNING id", values).fetchone()
        return int(row[0])


# --- Handling a request -------------------------------------------------------------------------------------
# Invariant: a request is recorded on arrival, before any other processing. A test that waits for a request
# can therefore kill the sender immediately and still rely on the request count.

_OK: Final = 200
_FIRST_ERROR: Final = 400
_LONGEST_WAIT: Final = 60.0  # seconds; a test that forgets to call ``release`` must not hang


@dataclass(frozen=True, slots=True)
class Reply:
    status: int
    body: Any
    headers: dict[str, str] = field(default_factory=dict)


class Receiver:
    """The state of one simulated destination: its behaviour, ledger, clock and queued faults."""

    def __init__(self, behaviour: Behaviour, ledger: Ledger) -> None:
        self.behaviour = behaviour
        self.ledger = ledger
        self._changed = threading.Condition()
        self._faults: list[Fault] = []
        self._executing: set[str] = set()
        self._seen: set[str] = set()
        self._looked_up: set[str] = set()
        self._offset = 0.0
        self._releases = 0
        self._closing = False

    def now(self) -> float:
        return time.time() + self._offset

    def advance(self, seconds: float) -> None:
        """Advance the destination's clock, so that keys age and the search index catches up."""
        self._offset += seconds

    def add_fault(self, fault: Fault, times: int) -> None:
        with self._changed:
            self._faults += [fault] * times

    def release(self) -> None:
        """End the current or next delay of each request that has arrived."""
        with self._changed:
            self._releases += 1
            self._changed.notify_all()

    def close(self) -> None:
        with self._changed:
            self._closing = True
            self._changed.notify_all()

    def handle(self, key: str | None, body: dict[str, Any]) -> Reply | None:
        """Handle one request and return the response, or ``None`` to simulate a lost response."""
        operation, text = str(body.get("operation", "")), json.dumps(body, sort_keys=True)
        releases = self._releases  # A test may call ``release`` as soon as it sees the request.
        with ExitStack() as shown_at_once, ExitStack() as reserved:
            with self._changed:  # Once a test sees this request, its next one must not take the fault or key.
                request = self.ledger.receive(self.now(), operation, key, text)
                fault = self._faults.pop(0) if self._faults else Fault()
                key = key if self.behaviour.contract.deduplicates else None
                alone = reserved.enter_context(self._alone(key))
                self._changed.notify_all()
            if not alone:
                return self._overlap(request)
            releases = self._pause(fault.delay_before, releases)
            releases = self._wait_for_look_up(operation, releases)
            # Hold the lock until the key is free: a test may repeat the request once it sees the effect.
            shown_at_once.enter_context(self._changed)
            reply = self._execute(request, key, text, fault)
        with self._changed:
            self._changed.notify_all()
        self._pause(fault.delay_after, releases)
        return None if fault.lose else reply

    def look_up(self, **wanted: str) -> Reply:
        """Find effects by operation or key, omitting effects that are newer than the index lag."""
        lag = self.behaviour.index_lag
        if lag is None:
            return Reply(404, {"error": {"code": "no_such_search"}})
        oldest = self.now() - lag.total_seconds()
        effects = [effect for effect in self.ledger.effects() if effect["at"] <= oldest]
        found = [e for e in effects if all(e.get(name) == value for name, value in wanted.items())]
        with self._changed:
            self._looked_up.add(wanted.get("operation", ""))
            self._changed.notify_all()
        return Reply(_OK, found)

    def wait_for(self, what: str, count: int, seconds: float) -> Reply:
        """Respond with the requests or effects once there are ``count``, or with status 408 on timeout."""
        read = self.ledger.requests if what == "requests" else self.ledger.effects
        with self._changed:
            enough = self._changed.wait_for(lambda: self._closing or len(read()) >= count, seconds)
        return Reply(_OK if enough else 408, read())

    @contextmanager
    def _alone(self, key: str | None) -> Iterator[bool]:
        """Reserve the key for the ``with`` block. Yield False if another request is using the key."""
        with self._changed:
            alone = key not in self._executing
            if alone and key is not None:
                self._executing.add(key)
        try:
            yield alone
        finally:
            if alone and key is not None:
                with self._changed:
                    self._executing.discard(key)

    def _pause(self, seconds: float, releases: int, until: Callable[[], bool] = lambda: False) -> int:
        """Wait for a release beyond the first ``releases``. Return the count for the request's next pause."""
        if not seconds:
            return releases
        with self._changed:
            self._changed.wait_for(lambda: self._closing or self._releases > releases or until(), seconds)
            return self._releases

    def _wait_for_look_up(self, operation: str, releases: int) -> int:
        if not self.behaviour.lands_after_look_up:
            return releases
        with self._changed:
            first = operation not in self._seen
            self._seen.add(operation)
        return self._pause(_LONGEST_WAIT if first else 0.0, releases, lambda: operation in self._looked_up)

    def _overlap(self, request: int) -> Reply:
        drops = self.behaviour.contract.on_repeat == "drops"
        with self.ledger.transaction():
            self.ledger.settle(request, "duplicate" if drops else "in_flight")
        return Reply(_OK, {"id": None}) if drops else _error(409, IN_FLIGHT)

    def _execute(self, request: int, key: str | None, text: str, fault: Fault) -> Reply:
        oldest = self.now() - self.behaviour.remembers.total_seconds()
        with self.ledger.transaction():
            stored = self.ledger.recall(key, oldest) if key is not None else None
            if stored is not None:
                return self._repeat(request, stored, text)
            reply, effect = self._perform(request, text, fault)
            if key is not None and self._keeps(reply.status, fault):
                self.ledger.remember(key, self.now(), _StoredKey(text, reply.status, reply.body, effect))
            return reply

    def _perform(self, request: int, text: str, fault: Fault) -> tuple[Reply, int | None]:
        effect = self.ledger.accept(request, self.now()) if fault.applies else None
        if effect is None:
            self.ledger.settle(request, "failed")
        if fault.status is not None:
            return _error(fault.status, fault.code), effect
        return Reply(_OK, {"id": f"effect-{effect}", "operation": json.loads(text).get("operation")}), effect

    def _keeps(self, status: int, fault: Fault) -> bool:
        if not fault.applies and fault.status is None:  # the request never reached the destination's records
            return False
        return status < self.behaviour.stores_below or self.behaviour.asks_new_key

    def _repeat(self, request: int, stored: _StoredKey, text: str) -> Reply:
        on_repeat = self.behaviour.contract.on_repeat
        outcome, reply = "duplicate", Reply(_OK, {"id": None})
        if on_repeat == "rejects":
            reply = _error(409, EXISTS, existing=f"effect-{stored.effect_id}")
        elif on_repeat != "drops" and stored.body != text:
            outcome, reply = "misused", _error(400, KEY_MISUSED)
        elif self.behaviour.asks_new_key and stored.status >= _FIRST_ERROR:
            outcome, reply = "refused", _error(422, _NEW_KEY)
        elif on_repeat == "returns_current":
            reply = Reply(_OK, {**stored.answer, "state": "as it is now"})
        elif on_repeat == "replays":
            reply = Reply(stored.status, stored.answer, {"Idempotent-Replayed": "true"})
        self.ledger.settle(request, outcome)
        return reply


def _error(status: int, code: str, **more: Any) -> Reply:
    return Reply(status, {"error": {"code": code, **more}})


# --- The HTTP server ----------------------------------------------------------------------------------------
# To send a request, ``POST`` a JSON object with ``operation`` to any path, with the key in
# ``Idempotency-Key``. ``GET /effects?operation=…`` is the look-up. Tests control the destination through
# paths under ``/_control``.
# Invariant: ``close`` returns only after all request handlers have finished.


class DestinationServer(PromptServer):
    """The HTTP server behind a ``CountingDestination``. It listens on 127.0.0.1."""

    daemon_threads = False  # close() must join the handler threads before it closes the database
    request_queue_size = 128

    def __init__(self, behaviour: Behaviour, *, db: str = ":memory:", port: int = 0) -> None:
        self.receiver = Receiver(behaviour, Ledger(db))
        super().__init__(("127.0.0.1", port), type("Handler", (_Handler,), {"receiver": self.receiver}))
        self._thread = threading.Thread(target=self.serve_forever, args=(0.02,), name="destination")

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_address[1]}"

    def start(self) -> None:
        """Serve requests in a background thread."""
        self._thread.start()

    def close(self) -> None:
        """Stop the server and wait for its threads."""
        self.receiver.close()
        self.shutdown()
        self._thread.join()
        self.server_close()
        self.receiver.ledger.close()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Report errors, except for connection errors and timeouts: tests kill clients on purpose."""
        if not isinstance(sys.exception(), ConnectionError | TimeoutError):
            super().handle_error(request, client_address)


class _Handler(BaseHTTPRequestHandler):
    receiver: Receiver
    timeout = 5  # seconds to wait for a request on an idle connection

    def do_POST(self) -> None:
        length = int(self.headers.get("Content-Length", 0))
        data = self.rfile.read(length)
        if len(data) < length:
            self.close_connection = True
            return  # The sender died mid-request, so the request doesn't count.
        body = json.loads(data or b"{}")
        if self.path == "/_control":
            self._respond(_control(self.receiver, body))
        else:
            self._respond(self.receiver.handle(self.headers.get(KEY_HEADER), body))

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        query = dict(parse_qsl(url.query))
        if url.path == "/effects":
            self._respond(self.receiver.look_up(**query))
        elif url.path in {"/_control/requests", "/_control/effects"}:
            count, seconds = int(query.get("count", 0)), float(query.get("timeout", 0))
            self._respond(self.receiver.wait_for(url.path.rpartition("/")[2], count, seconds))
        else:
            self._respond(Reply(404, {"error": {"code": "no_such_page"}}))

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002 - inherited argument name
        """Log nothing: the ledger already records every request."""

    def _respond(self, reply: Reply | None) -> None:
        if reply is None:
            with suppress(OSError):
                self.connection.shutdown(socket.SHUT_RDWR)
            return
        data = json.dumps(reply.body).encode()
        self.send_response(reply.status)
        for name, value in (reply.headers | {"Content-Type": "application/json"}).items():
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)


def _control(receiver: Receiver, order: dict[str, Any]) -> Reply:
    match order:
        case {"fault": fault, "times": times}:
            receiver.add_fault(Fault(**fault), times)
        case {"advance": seconds}:
            receiver.advance(seconds)
        case {"forget_keys": _}:
            receiver.ledger.forget_keys()
        case {"release": _}:
            receiver.release()
        case _:
            return Reply(400, {"error": {"code": "no_such_order"}})
    return Reply(200, {})


def main(arguments: list[str] | None = None) -> None:
    """Serve one destination until standard input closes, so that the server never outlives its test."""
    parser = argparse.ArgumentParser(
        prog="python -m effectlog.testing.destinations", description=main.__doc__
    )
    parser.add_argument("--kind", choices=sorted(KINDS), default="replay")
    parser.add_argument("--port", type=int, default=0, help="port to listen on; 0 picks a free port")
    parser.add_argument("--db", default=":memory:", help="SQLite file for the destination's records")
    parser.add_argument(
        "--remembers", type=float, metavar="S", help="seconds for which the destination really keeps a key"
    )
    parser.add_argument(
        "--index-lag", type=float, metavar="S", help="seconds until a look-up finds an effect"
    )
    options = parser.parse_args(arguments)
    behaviour = KINDS[options.kind].changed(remembers=options.remembers, index_lag=options.index_lag)
    server = DestinationServer(behaviour, db=options.db, port=options.port)
    server.start()
    sys.stdout.write(f"{server.url}\n")
    sys.stdout.flush()
    try:
        sys.stdin.read()
    except KeyboardInterrupt:
        pass
    finally:
        server.close()
