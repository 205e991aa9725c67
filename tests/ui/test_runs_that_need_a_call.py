"""Danger: an operator misses a run with ``ignore=``, or is sent to a worker, a retry or a new key."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import uuid
from datetime import timedelta
from typing import Any

import pytest
from support.cards import Declined, charging, declines, lending, times_out
from support.polling import eventually
from support.providers import providers
from support.terminal import Terminal

from effectlog import EffectLog, EffectLogWarning, RunHeld, RunPurged
from effectlog._core.decorators.declare_task import _checked_spec
from effectlog._core.decorators.registry import Definition
from effectlog._core.decorators.task import Task
from effectlog._core.runs import worker_warnings
from effectlog._tools.doctor.new_code import compare
from effectlog.store.protocol import RunFilter

__all__ = ["providers"]

pytestmark = pytest.mark.asyncio(loop_scope="session")


@pytest.fixture
def terminal(store: str, tmp_path: Any) -> Any:
    def enter(*arguments: str) -> str:
        done = Terminal(tmp_path, str(store)).inside(*arguments)
        return " ".join(f"{done.out} {done.err}".split())

    return enter


def assert_advises_a_call(*texts: str) -> None:
    for text in texts:
        assert "next call" in text or "call the task again" in text.lower()
        for wrong in (
            "call:",
            "new run",
            "another key",
            "effectlog retry",
            "/retry",
            "start one",
            "Start one",
        ):
            assert wrong not in text


async def test_after_a_decline_everything_advises_the_next_call(log, desk, terminal, providers, caplog):
    pay = lending(charging())
    declines("A")
    with pytest.raises(Declined) as failed:
        await pay("A")
    run_id = failed.value.run_id
    pages = [(await desk().get(path)).text for path in ("/", "/runs?state=failed", f"/runs/{run_id}")]
    assert ["/retry" in page or "Refused, with nothing" not in page for page in pages[:2]] == [False, False]
    assert_advises_a_call(pages[2], terminal("show", run_id), failed.value.__notes__[-1], caplog.text)
    assert_advises_a_call(terminal("retry", "--task", pay.spec.name))


async def test_after_a_decision_everything_advises_the_next_call(log, desk, terminal, providers, monkeypatch):
    pay = lending(charging(in_doubt="hold"))
    times_out("A")
    with pytest.raises(RunHeld) as held:
        await pay("A")
    run_id = held.value.run_id
    assert_advises_a_call(
        terminal("doubts"), terminal("resolve", run_id, "charge", "--not-applied", "--by=Ada")
    )
    pages = [(await desk().get(path)).text for path in ("/", "/runs", f"/runs/{run_id}")]
    assert_advises_a_call(*pages, terminal("show", run_id), terminal("doctor"))
    service = log.run_service
    found = await service.engine.read(compare(service.engine.store, (), service.codec))
    assert (found.compared, found.problems) == (1, [])

    monkeypatch.setattr(worker_warnings, "AFTER", 0)
    with pytest.warns(EffectLogWarning, match="because only a call resumes it") as caught:  # noqa: PT031
        waiting = asyncio.create_task((await log.get_run(run_id)).result())
        await eventually(lambda: len(caught))
    assert await pay("B") == await waiting == "B"


@pytest.mark.parametrize("store", ["sqlite", "postgres"], indirect=True)
async def test_the_tasks_own_name_finds_its_runs_from_before_and_after_ignore(log: EffectLog) -> None:
    async def pay(order: int, card: str) -> None:
        raise Declined

    name = uuid.uuid4().hex
    for order in range(5):
        options = {"ignore": "card"} if order % 2 else {}
        with pytest.raises(Declined):
            await variant_of(pay, name, options)(order, "A")
    first = await log.list_runs(task=name, limit=3)
    runs = first + await log.list_runs(task=name, state="failed", before=first[-1].id)
    assert [(run.task, run.args["order"]) for run in runs] == [(name, order) for order in (4, 3, 2, 1, 0)]
    engine = log.run_service.engine
    assert await log.run_service.count(RunFilter(task=name, limit=4)) == 4
    assert await engine.read(engine.reads.task_names()) == [name]
    assert await engine.read(engine.reads.dead_letters(0)) == {name: 5}
    assert (await engine.read(engine.reads.backlog())).dead_letters == {name: 5}
    await log.purge(0, state="failed", keep_keys=timedelta(days=1))
    with pytest.raises(RunPurged) as purged:
        await log.find_run(name, "1")
    assert "call:" not in str(purged.value)


def variant_of(function: Any, name: str, options: dict[str, Any]) -> Any:
    """Declare the task as another deploy would, without registering it."""
    spec = _checked_spec(function, name=name, key="{order}", retry="caller", **options)
    return Task(function, spec, Definition(function))


KILLED = """
import os, sys
from effectlog import EffectLog, durable_task, effect

@durable_task(key="order", name="killed.pay", retry="caller", ignore="card")
@effect(key="charge")
def pay(card):
    print(card, flush=True)
    if sys.argv[3:]:
        os._exit(1)

with EffectLog(sys.argv[1]):
    pay(sys.argv[2])
"""


@pytest.mark.slow
async def test_after_a_kill_only_a_call_with_the_same_card_resumes(log, store, desk, terminal, tmp_path):
    def call(*arguments: str) -> Any:
        command = [sys.executable, str(tmp_path / "killed.py"), store, *arguments]
        return subprocess.run(command, capture_output=True, text=True, check=False, cwd=tmp_path)

    (tmp_path / "killed.py").write_text(KILLED)
    assert call("A", "dies").stdout == "A\n"
    (run,) = await log.list_runs(task="killed.pay")
    await eventually(lambda: log.run_service.engine.read(log.run_service.lapsed()), interval=0.05)
    page = await desk().get(f"/runs/{run.id}")
    for text in (page.text, terminal("show", run.id), terminal("doctor")):
        assert "check at the destination" in text.lower()
    other, same = call("B"), call("A")
    assert (other.stdout, "EffectConflict" in other.stderr) == ("", True)
    assert (same.stdout, same.returncode) == ("A\n", 0)
