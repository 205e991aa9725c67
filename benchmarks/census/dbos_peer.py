"""The census's work on DBOS, each piece in the cheapest way that it offers."""

import contextlib
import queue
import shutil
import subprocess
import sysconfig
import time
from collections.abc import Callable
from typing import Any

from dbos import DBOS, SetEnqueueOptions, SetWorkflowID

from benchmarks.census.rows import KEYS, KINDS, PAUSE, Case
from benchmarks.peers.dbos_peer import database_url

_asked: queue.SimpleQueue[int] = queue.SimpleQueue()
_failures: list[Exception] = []
_done: list[int] = []
_fetched: list[Any] = [None]


@DBOS.step()
def send(kind: str, order: Any) -> int:
    return KINDS[kind].length(order)


@DBOS.workflow()
def place(kind: str, order: Any) -> int:
    return send(kind, order)


@DBOS.step()
def fetch() -> Any:
    return _fetched[0]


@DBOS.workflow()
def load() -> Any:
    return fetch()


@DBOS.step()
def note(number: int) -> int:
    _done.append(number)
    return number


@DBOS.workflow()
def one(number: int) -> int:
    return note(number)


@DBOS.workflow()
def many(count: int) -> list[int]:
    return [note(number) for number in range(count)]


@DBOS.workflow()
def in_turn(count: int) -> list[int]:
    return [DBOS.start_workflow(one, number).get_result() for number in range(count)]


@DBOS.workflow()
def at_once(count: int) -> list[int]:
    return [child.get_result() for child in [DBOS.start_workflow(one, number) for number in range(count)]]


@DBOS.step(
    retries_allowed=True, durable_retries=True, max_attempts=1000, interval_seconds=0.001, backoff_rate=1
)
def flaky() -> int:
    if _failures:
        raise _failures.pop()
    return len(_failures)


@DBOS.workflow()
def insist(count: int) -> int:
    _failures.extend(ConnectionRefusedError() for _ in range(count))
    return flaky()


@DBOS.workflow()
def doze(count: int) -> list[int]:
    found = []
    for number in range(count):
        found.append(note(number))
        DBOS.sleep(PAUSE)
    return found


@DBOS.step()
def ask(number: int) -> None:
    _asked.put(number)


@DBOS.workflow()
def converse(count: int) -> list[int]:
    return [ask(number) or DBOS.recv("answer") for number in range(count)]


def _keyed(workflow: Callable[..., object], *arguments: object) -> Callable[[str], object]:
    def call(key: str) -> object:
        with SetWorkflowID(key):
            return workflow(*arguments)

    return call


class System:
    """Has the methods of effectlog's."""

    def __init__(self, store: str, stack: contextlib.ExitStack) -> None:
        self.url = database_url(store)
        # On SQLite it looks for messages by polling, once a second by default.
        polling = {"notification_listener_polling_interval_sec": 0.02}
        DBOS(config={"name": "peer", "system_database_url": self.url, "log_level": "ERROR", **polling})
        DBOS.launch()
        stack.callback(DBOS.destroy)
        self.case = stack.enter_context(contextlib.ExitStack())

    def argument(self, size: int, kind: str) -> Case:
        value = KINDS[kind].make(size)
        return Case(_keyed(place, kind, value), KINDS[kind].length(value))

    def result(self, size: int, kind: str) -> Case:
        _fetched[0] = KINDS[kind].make(size)
        self.case.callback(_fetched.__setitem__, 0, None)
        return Case(_keyed(load), _fetched[0])

    def repeat(self, size: int, kind: str) -> Case:
        call, expected = self.argument(size, kind)
        call(f"repeat {size}")
        return Case(lambda _: call(f"repeat {size}"), expected)

    def effects(self, count: int) -> Case:
        return Case(_keyed(many, count), [*range(count)])

    def children_in_turn(self, count: int) -> Case:
        return Case(_keyed(in_turn, count), [*range(count)])

    def children_at_once(self, count: int) -> Case:
        return Case(_keyed(at_once, count), [*range(count)])

    def effect_retries(self, count: int) -> Case:
        return Case(_keyed(insist, count), 0)

    def sleeps(self, count: int) -> Case:
        return Case(_keyed(doze, count), [*range(count)])

    def signals(self, count: int) -> Case:
        def call(key: str) -> object:
            with SetWorkflowID(key):
                handle = DBOS.start_workflow(converse, count)
            for _ in range(count):
                number = _asked.get()
                time.sleep(PAUSE)
                DBOS.send(key, number, "answer")
            return handle.get_result()

        return Case(call, [*range(count)])

    approvals = signals  # It has no approvals, so a workflow waits for a message.

    def record(self, count: int) -> Case:
        _keyed(many, count)(key := f"record {count}")
        return Case(lambda _: DBOS.get_workflow_status(key) and len(DBOS.list_workflow_steps(key)), count)

    def listing(self, count: int) -> Case:
        for number in range(count):
            _keyed(one, number)(f"listed {number}")
        return Case(lambda _: len(DBOS.list_workflows(limit=count, sort_desc=True)), count)

    def ordered(self, count: int) -> Case:
        def call(_: str) -> object:
            _done.clear()
            handles = []
            for number in range(count):
                with SetEnqueueOptions(queue_partition_key=str(number % KEYS)):
                    handles.append(lines.enqueue(one, number))
            for handle in handles[-KEYS:]:
                handle.get_result(polling_interval_sec=0.1)
            return sorted(_done, key=lambda number: number % KEYS)

        lines = DBOS.register_queue("lines", partition_concurrency=1, polling_interval_sec=0.01)
        return Case(call, sorted(range(count), key=lambda number: number % KEYS))

    def command_help(self, _: int) -> Case:
        return Case(lambda _: "Usage" in _command("--help"), expected=True)

    def command_runs(self, count: int) -> Case:
        self.listing(count)
        return Case(
            lambda _: "SUCCESS" in _command("workflow", "list", "-ds", self.url, "-l", str(count)), True
        )


def _command(*arguments: str) -> str:
    program = shutil.which("dbos", path=sysconfig.get_path("scripts")) or "dbos"
    return subprocess.check_output([program, *arguments], text=True)
