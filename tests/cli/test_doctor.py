"""Danger: runs wait for ever and every tool says that all is well."""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
import re
import sys
from collections.abc import Iterator
from types import ModuleType
from typing import Any

import pytest
import shop_app
from support.on_each_store import reached
from support.polling import eventually, reported

from effectlog import CodecUnavailable, EffectLog, Retry, RunHeld, durable_task, effect
from effectlog import signal as awaits
from effectlog._base.model import UNREADABLE_HERE
from effectlog._base.printable import shell_word
from effectlog._core.effects import replay
from effectlog._core.execution import outcome as attempt_outcome
from effectlog.codec import JsonCodec
from effectlog.store.commands import EndAttempt


async def test_a_quiet_store_is_healthy(terminal):
    assert terminal.inside("migrate").code == 0
    done = terminal.inside("doctor")
    assert (done.code, done.err) == (0, "")
    assert "nothing needs a person" in done.out
    assert "wal bytes" in done.out


async def test_a_task_that_no_live_worker_knows(terminal):
    async with terminal.log() as log:
        await log.enqueue(shop_app.greet, {"name": "Ada"})
        unknown = await log.enqueue(only_here, 1)
    alone = terminal.inside("doctor", "--json")
    assert alone.code == 1
    assert [row["known"] for row in alone.json["pending"]] == [False, False]
    assert "no worker is alive" in alone.err
    with terminal.worker("--name", "first") as worker:
        async with terminal.log() as log:
            while await log.list_runs(state="pending", task="shop_app.greet"):
                pass
            await reported(log)
        found = terminal.inside("doctor", "--json")
        assert found.code == 1
        (row,) = found.json["pending"]
        assert (row["task"], row["known"]) == ("only.here", False)
        assert "only.here, and no live worker knows the task" in found.err
        (seen,) = found.json["workers"]
        assert (seen["name"], seen["alive"]) == ("first", True)
        assert "shop_app.greet" in seen["tasks"]
        assert "no worker knows" in terminal.inside("runs").out
        worker.kill()
        worker.wait()
    (seen,) = terminal.inside("doctor", "--json").json["workers"]
    assert (seen["name"], seen["alive"]) == ("first", False)
    assert unknown.id in terminal.inside("runs", "--state", "pending").out


async def test_a_run_whose_owner_died_with_nobody_left_to_take_it_over(terminal):
    begun = terminal.folder / "begun"
    with terminal.worker() as worker:
        async with terminal.log() as log:
            run = await log.enqueue(shop_app.waits, str(begun))
            while not begun.exists():
                await run.record()
        assert terminal.inside("doctor").code == 0
        worker.kill()
        worker.wait()
    found = terminal.inside("doctor", "--json")
    assert found.code == 1
    assert found.json["stuck"] == [run.id]
    assert "lost its owner and no worker is alive" in found.err


async def test_a_held_run_is_named_with_its_age(terminal):
    async with terminal.log() as log, log.worker():
        run = await log.enqueue(shop_app.sell, "A-1")
        with pytest.raises(RunHeld):
            await run.result(timeout=20)
    found = terminal.inside("doctor")
    assert found.code == 1
    assert "1 run held for a decision: 'effectlog doubts' lists what to decide" in found.out
    assert f"effectlog show {run.id}" in found.out
    assert "oldest doubt" in found.out
    named = ("--store", terminal.store)
    assert (
        f"'effectlog doubts --store {shell_word(terminal.store)}' lists"
        in terminal.inside("doctor", *named).out
    )


@durable_task(name="only.here")
def only_here(number: int) -> int:
    return number


# Danger: a recorded result is of a class that no worker imports. The run is tried for ever, and is shown as
# merely pending.

SOURCE = """
from dataclasses import dataclass

@dataclass
class Label:
    code: str
"""


@pytest.fixture
def labels() -> Iterator[Any]:
    """A module that a process of before had imported."""
    module = sys.modules["labels_of_before"] = ModuleType("labels_of_before")
    exec(SOURCE, module.__dict__)
    yield module
    sys.modules.pop("labels_of_before", None)


@pytest.fixture(params=["sqlite", "postgres"])
def stored(request, terminal):
    if request.param == "sqlite":
        return terminal
    return dataclasses.replace(terminal, url=request.getfixturevalue("postgres_database"))


_made: list[Any] = []


@effect(key="label")
async def label():  # type: ignore[no-untyped-def]  # an annotation would name the class
    return _made[-1]


@durable_task(name="ships", retry=Retry(delay=0.0))
async def ships() -> str:
    found = await label()
    if _made:
        _made.clear()
        del sys.modules["labels_of_before"]  # Before anybody can try again.
        raise ConnectionError("after the label")
    return str(found.code)


@pytest.mark.slow
@pytest.mark.paced
async def test_it_is_named_with_its_class_and_tried_ever_less_often(stored, labels, monkeypatch):
    monkeypatch.setattr(replay, "_FIRST_PAUSE", 0.1)
    monkeypatch.setattr(attempt_outcome, "GIVE_BACK_DELAY", 0.0)
    _made.append(labels.Label("A-1"))
    async with EffectLog(stored.store) as log:
        run = await log.enqueue(ships)
        commit, pauses = log.run_service.engine.commit, []

        async def noting(*commands, **options):
            """A busy machine makes any attempt late, so the pauses are read from what is stored."""
            ends = [command for command in commands if isinstance(command, EndAttempt)]
            pauses.extend(end.delay for end in ends if end.error and end.error.type == UNREADABLE_HERE)
            return await commit(*commands, **options)

        monkeypatch.setattr(log.run_service.engine, "commit", noting)
        async with log.worker(tasks=[ships]):
            await eventually(run.record, lambda record: len(record.attempts) >= 6, interval=0.005)
        examined = stored.inside("doctor", "--json")
        attempts = (await run.record()).attempts
        begun = [
            attempt.started_at
            for attempt in attempts
            if attempt.error and attempt.error.type == UNREADABLE_HERE
        ]
        waited = [(later - earlier).total_seconds() for earlier, later in itertools.pairwise(begun)]
        assert pauses[:4] == [0.1, 0.2, 0.4, 0.8]
        assert [waited[number] >= pauses[number] for number in range(4)] == [True] * 4, waited

        assert examined.code == 1
        problem, *_ = (line for line in examined.json["problems"] if "could not be read by" in line)
        assert (
            f"1 pending run could not be read by any worker that tried, such as {run.id} of ships" in problem
        )
        assert "no class 'labels_of_before:Label' is known" in problem
        listed = stored.inside("runs").out
        assert re.search(r"pending +ships .* given back: a stored", listed), listed
        shown = stored.inside("show", run.id).out
        assert re.search(r"^ *2-\d+ +released \d+ times", shown, re.MULTILINE), shown
        assert len(re.findall("released", shown)) == 1

        sys.modules["labels_of_before"] = labels
        async with log.worker(tasks=[ships]):
            assert await run.result(20) == "A-1"
    assert stored.inside("doctor").code == 0


class Keyed:
    """Stores values under the first of its keys."""

    error: type[Exception] = CodecUnavailable

    def __init__(self, *keys: bytes) -> None:
        self.keys = keys

    def encode(self, value: object) -> bytes:
        return self.keys[0] + JsonCodec().encode(value)

    def decode(self, data: bytes, annotation: Any = None) -> Any:
        if data[:3] not in self.keys:
            raise self.error("no key decrypts this value")
        return JsonCodec().decode(data[3:], annotation)


@awaits(key="delivered")
async def delivered() -> None: ...


@durable_task
async def waits_for_delivery() -> None:
    await delivered()


@pytest.mark.parametrize("part", ["arguments", "signal"])
async def test_a_waiting_run_that_only_a_removed_key_can_read(terminal, monkeypatch, part):
    monkeypatch.setitem(sys.modules, "vault", vault := ModuleType("vault"))
    vault.both, vault.old, vault.new = Keyed(b"new", b"old"), Keyed(b"old"), Keyed(b"new")
    first = vault.old if part == "arguments" else vault.new
    async with EffectLog(terminal.store, codec=first) as log, log.worker(tasks=[waits_for_delivery]):
        await reached(run := await log.enqueue(waits_for_delivery), "waiting")

    async def command(*words: str) -> Any:
        return await asyncio.to_thread(terminal.inside, *words)

    if part == "signal":
        await command("send", run.id, "paid", "1", "--by", "ann", "--codec", "vault:old")
    assert (await command("doctor", "--codec", "vault:both")).code == 0
    found = await command("doctor", "--codec", "vault:new")
    assert (found.code, f"such as {run.id}: the codec can't read it: no key" in found.out) == (1, True)
    vault.new.error = ValueError  # A codec may pass its cipher's error on.
    assert (await command("doctor", "--codec", "vault:new")).out.count("the codec can't read it: no key") == 1
    await command("cancel", run.id)
    assert (await command("doctor", "--codec", "vault:new")).code == 0


@durable_task(key="quote")
async def quote() -> int:
    return 7


@durable_task
async def waits_with_a_quote() -> None:
    await quote()
    await delivered()


@pytest.mark.parametrize("options", [(), ("--module", "vault")])
async def test_a_new_run_that_has_copied_a_result_under_a_removed_key(terminal, monkeypatch, options):
    monkeypatch.setitem(sys.modules, "vault", vault := ModuleType("vault"))
    vault.both, vault.new = Keyed(b"new", b"old"), Keyed(b"new")
    async with EffectLog(terminal.store, codec=Keyed(b"old")) as log:
        await log.run(quote)
    async with EffectLog(terminal.store, codec=vault.both) as log, log.worker(tasks=[waits_with_a_quote]):
        await reached(run := await log.enqueue(waits_with_a_quote), "waiting")
    for codec, status in [("vault:both", 0), ("vault:new", 1)]:
        found = await asyncio.to_thread(terminal.inside, "doctor", *options, "--codec", codec)
        assert (found.code, found.out.count(f"{run.id}: the codec can't read it")) == (status, status)
