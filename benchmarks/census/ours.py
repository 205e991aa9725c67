"""The census's work on effectlog. It uses only what 0.7.0 has, so that earlier commits can run it."""

import asyncio
import contextlib
import queue
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any

from benchmarks.census.rows import KEYS, KINDS, PAUSE, Case
from effectlog import (
    EffectLog,
    Retry,
    RunHeld,
    blocking,
    current_attempt,
    current_log,
    durable_task,
    effect,
    signal,
)

_AT_ONCE = Retry(max_attempts=1000, delay=0.001, backoff=1, jitter=0)
_asked: queue.SimpleQueue[int] = queue.SimpleQueue()
_failures: list[Exception] = []
_done: list[int] = []


@effect(key="note:{number}")
def note(number: int) -> int:
    _done.append(number)
    return number


@durable_task(key="{key}")
def one(key: str, number: int) -> int:
    return note(number)


@durable_task(key="{key}")
def many(key: str, count: int) -> list[int]:
    return [note(number) for number in range(count)]


@durable_task(key="{key}")
def in_turn(key: str, count: int) -> list[int]:
    return [current_log().sync.enqueue(one, f"{key}:{number}", number).result() for number in range(count)]


@durable_task(key="{key}")
def at_once(key: str, count: int) -> list[int]:
    return blocking.join([current_log().sync.enqueue(one, f"{key}:{n}", n) for n in range(count)])


@effect(key="flaky", retry=_AT_ONCE, not_applied=ConnectionRefusedError)
def flaky() -> int:
    if _failures:
        raise _failures.pop()
    return len(_failures)


@durable_task(key="{key}")
def insist(key: str) -> int:
    return flaky()


@durable_task(key="{key}", retry=_AT_ONCE)
def fail(key: str, count: int) -> int:
    note(0)
    if current_attempt().number <= count:
        raise ConnectionRefusedError
    return count


@durable_task(key="{key}")
def doze(key: str, count: int) -> list[int]:
    found = []
    for number in range(count):
        found.append(note(number))
        blocking.sleep(f"pause:{number}", PAUSE)
    return found


@effect(key="ask:{number}")
def ask(number: int) -> None:
    _asked.put(number)


@signal(key="answer:{number}")
def answer(number: int) -> int:
    raise NotImplementedError


@durable_task(key="{key}")
def converse(key: str, count: int) -> list[int]:
    return [ask(number) or answer(number) for number in range(count)]


@effect(key="pay:{number}", approval="Pay invoice {number}?")
def pay(number: int) -> int:
    return number


@durable_task(key="{key}")
def settle(key: str, count: int) -> list[int]:
    return [pay(number) for number in range(count)]


@durable_task(concurrency_key="{line}", ordered=True)
def turn(line: int, number: int) -> int:
    return note(number)


class System:
    """Each method prepares a row's work at one size."""

    def __init__(self, store: str, stack: contextlib.ExitStack) -> None:
        self.store = store
        self.log = stack.enter_context(EffectLog(store, max_value_bytes=200_000_000)).sync
        self.case = stack.enter_context(contextlib.ExitStack())
        """Is closed after each case."""

    def argument(self, size: int, kind: str) -> Case:
        annotation, make, length = KINDS[kind]

        @effect(key="send")
        def send(order: annotation) -> int:
            return length(order)

        @durable_task(name=f"argument.{kind}.{size}", key="{key}")
        def place(key: str, order: annotation) -> int:
            return send(order)

        value = make(size)
        return Case(lambda key: place(key, value), length(value))

    def result(self, size: int, kind: str) -> Case:
        annotation, value = KINDS[kind].annotation, KINDS[kind].make(size)

        @effect(key="fetch")
        def fetch() -> annotation:
            return value

        @durable_task(name=f"result.{kind}.{size}", key="{key}")
        def load(key: str) -> annotation:
            return fetch()

        return Case(load, value)

    def repeat(self, size: int, kind: str) -> Case:
        call, expected = self.argument(size, kind)
        call(f"repeat {size}")
        return Case(lambda _: call(f"repeat {size}"), expected)

    def effects(self, count: int) -> Case:
        return Case(lambda key: many(key, count), [*range(count)])

    def _enqueued(self, task: Any, count: int) -> Callable[[str], object]:
        self.case.enter_context(self.log.worker(tasks=[task, one]))
        return lambda key: self.log.enqueue(task, key, count).result()

    def children_in_turn(self, count: int) -> Case:
        return Case(self._enqueued(in_turn, count), [*range(count)])

    def children_at_once(self, count: int) -> Case:
        return Case(self._enqueued(at_once, count), [*range(count)])

    def effect_retries(self, count: int) -> Case:
        def call(key: str) -> int:
            _failures.extend(ConnectionRefusedError() for _ in range(count))
            return insist(key)

        return Case(call, 0)

    def task_retries(self, count: int) -> Case:
        return Case(self._enqueued(fail, count), count)

    def sleeps(self, count: int) -> Case:
        return Case(self._enqueued(doze, count), [*range(count)])

    def signals(self, count: int) -> Case:
        def call(key: str) -> object:
            run = self.log.enqueue(converse, key, count)
            for _ in range(count):
                number = _asked.get()
                time.sleep(PAUSE)
                run.send(answer.key(number), number, by="census")
            return run.result()

        self.case.enter_context(self.log.worker(tasks=[converse]))
        return Case(call, [*range(count)])

    def approvals(self, count: int) -> Case:
        def call(key: str) -> object:
            while True:
                try:
                    return settle(key, count)
                except RunHeld as held:
                    self.log.approve(held.run_id, held.effect_keys[0], by="census")

        return Case(call, [*range(count)])

    def record(self, count: int) -> Case:
        many(f"record {count}", count)
        run = self.log.find_run(many, f"record {count}")
        return Case(lambda _: len(run.record().effects), count)

    def listing(self, count: int) -> Case:
        for number in range(count):
            one(f"listed {number}", number)
        return Case(lambda _: len(self.log.list_runs(limit=count)), count)

    def ordered(self, count: int) -> Case:
        def call(_: str) -> object:
            _done.clear()
            for run in [self.log.enqueue(turn, number % KEYS, number) for number in range(count)][-KEYS:]:
                run.result()
            return sorted(_done, key=lambda number: number % KEYS)

        self.case.enter_context(self.log.worker(tasks=[turn]))
        return Case(call, sorted(range(count), key=lambda number: number % KEYS))

    def command_help(self, _: int) -> Case:
        return Case(lambda _: "Usage" in _command("--help"), expected=True)

    def command_runs(self, count: int) -> Case:
        self.listing(count)
        return Case(
            lambda _: "succeeded" in _command("runs", "--store", self.store, "--limit", str(count)), True
        )

    def agent(self, messages: int, *, bare: bool = False, stored: bool = False) -> Case:
        from benchmarks.census.agent import ANSWER, chat  # noqa: PLC0415 - it would slow every start

        reply, loop = chat(messages, bare=bare, stored=stored), self.case.enter_context(asyncio.Runner())
        return Case(lambda key: loop.run(reply(key)), ANSWER)

    def agent_argument(self, messages: int) -> Case:
        return self.agent(messages, stored=True)

    def bare_agent(self, messages: int) -> Case:
        return self.agent(messages, bare=True)


def _command(*arguments: str) -> str:
    return subprocess.check_output(
        [sys.executable, "-m", "effectlog", *arguments], stderr=subprocess.STDOUT, text=True
    )
