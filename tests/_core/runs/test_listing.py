"""Danger: a program that reads arguments, results or effects from a list stops, or runs out of memory."""

from __future__ import annotations

import asyncio
import copy
import dataclasses
import json
import pickle
import pprint
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from support.dict_store import DictStore

from effectlog import (
    EffectLog,
    Retry,
    RunNotFound,
    RunRecord,
    RunState,
    RunSummary,
    StoreClosed,
    durable_task,
    effect,
)
from effectlog._core.runs import find
from effectlog._core.runs.records import jsonable
from effectlog.cli.json_output import dumps

TEXT = "x" * 5_000
VALUES = set(RunRecord.__slots__)


@effect(key="sent:{text}")
async def send(text: str) -> str:
    return text.upper()


@durable_task(name="monitored.sell", retry=Retry(max_attempts=1))
async def sell(text: str) -> str:
    if text == "refused":
        raise ValueError(await send(text))
    return await send(text)


@pytest.fixture(params=["sqlite", "postgres", "a store of one's own"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Any:
    if request.param == "postgres":
        return request.getfixturevalue("postgres_database")
    return tmp_path / "runs.db" if request.param == "sqlite" else DictStore([])


@pytest.fixture
async def log(store: Any) -> AsyncIterator[EffectLog]:
    """Three runs that succeeded, one that failed and one that is still to come."""
    async with EffectLog(store, check_store=False) as opened:
        runs = await opened.enqueue_many(sell, [(text,) for text in ("refused", "a", "b", "c")])
        async with opened.worker():
            await asyncio.gather(*(run.result() for run in runs), return_exceptions=True)
        await opened.enqueue(sell.with_options(delay=3600), "later")
        yield opened


@pytest.fixture
def reads(log: EffectLog, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """What the store was asked for runs."""
    noted: list[str] = []

    def noting(name: str, read: Any) -> Any:
        async def noted_read(*args: Any, **kwargs: Any) -> Any:
            noted.append(name)
            return await read(*args, **kwargs)

        return noted_read

    store = log.run_service.engine.store
    for name in ("find", "find_whole", "get_many", "get"):
        if hasattr(store, name):
            monkeypatch.setattr(store, name, noting(name, getattr(store, name)))
    return noted


@pytest.fixture
def small_portions(log: EffectLog, monkeypatch: pytest.MonkeyPatch) -> None:
    """As if the runs were large: two of them fill a portion."""
    monkeypatch.setattr(find, "PORTION", 10_000)


async def whole(log: EffectLog, run: RunSummary) -> RunRecord:
    return await (await log.get_run(run.id)).record()


async def test_a_list_holds_what_the_records_hold(log: EffectLog) -> None:
    runs = await log.list_runs()
    assert runs == [await whole(log, run) for run in runs]
    assert [run.args["text"] for run in runs] == ["later", "c", "b", "a", "refused"]
    assert [run.result for run in runs] == [None, "C", "B", "A", None]
    assert [effect.key for effect in runs[1].effects] == ["sent:c"]
    assert [len(run.attempts) for run in runs] == [0, 1, 1, 1, 1]
    assert all(isinstance(run, RunRecord) and isinstance(run, RunSummary) for run in runs)
    if isinstance(log.run_service.engine.store, DictStore):
        return  # It knows no part of a message.
    assert [run.args for run in await log.list_runs(message="REFUSED")] == [{"text": "refused"}]


async def test_small_runs_are_read_with_the_list(log: EffectLog, reads: list[str]) -> None:
    runs = await log.list_runs()
    assert [run.args for run in runs]
    own = isinstance(log.run_service.engine.store, DictStore)
    assert reads == (["find"] + ["get"] * len(runs) if own else ["find_whole"])


# Nobody knows how large the runs of another store are.
@pytest.mark.parametrize("store", ["sqlite", "postgres"], indirect=True)
async def test_large_runs_are_read_when_looked_at_a_portion_at_a_time(
    log: EffectLog, reads: list[str], small_portions: None
) -> None:
    runs = await log.list_runs()
    assert reads == ["find_whole"]
    assert [(run.args["text"], run.result) for run in runs[1:]] == [
        ("c", "C"),
        ("b", "B"),
        ("a", "A"),
        ("refused", None),
    ]
    assert reads[1:] == ["get_many"] * 2
    assert runs == [await whole(log, run) for run in runs]


async def test_what_is_not_to_be_read_never_is(log: EffectLog, reads: list[str]) -> None:
    (run, *_) = await log.list_runs(values=False, state="failed")
    assert dataclasses.asdict(run)["error"]["message"] == "REFUSED"
    for name in VALUES:
        with pytest.raises(AttributeError, match=rf"without its {name}, by list_runs\(values=False\)"):
            getattr(run, name)
    with pytest.raises(AttributeError, match="no attribute 'colour'"):
        run.colour  # type: ignore[attr-defined]  # noqa: B018
    assert reads == ["find"]


@pytest.mark.parametrize("large", [False, True])
async def test_a_listed_run_is_used_as_any_record(
    log: EffectLog, large: bool, request: pytest.FixtureRequest
) -> None:
    if large:
        request.getfixturevalue("small_portions")
    run, *others = await log.list_runs(state="succeeded")
    record = await whole(log, run)
    for twin in (pickle.loads(pickle.dumps(run)), copy.copy(run), copy.deepcopy(run)):
        assert twin == run == record
        assert type(twin) is RunRecord, "a stored pickle names a module that may move"
    assert run not in others
    assert {run: 1}[(await log.list_runs(state="succeeded"))[0]] == 1
    assert dataclasses.asdict(run) == dataclasses.asdict(record)
    assert dataclasses.fields(run) == dataclasses.fields(record)
    assert dataclasses.replace(run, args={}).args == {}
    assert dataclasses.replace(run, task="other").result == "C"
    assert jsonable(run) == jsonable(record)
    assert json.loads(dumps([run])) == [jsonable(record)]
    assert "sent:c" not in repr(run) + pprint.pformat([run])
    assert run.id in repr(run)
    with pytest.raises(AttributeError, match="no attribute 'colour'"):
        run.colour  # type: ignore[attr-defined]  # noqa: B018


async def test_what_is_new_in_a_list_is_found_by_summaries(
    log: EffectLog, reads: list[str], small_portions: None
) -> None:
    before, now = await log.list_runs(), await log.list_runs()
    summaries = await log.list_runs(values=False)
    del reads[:]
    assert set(now) - set(before) == set()
    assert before == now == summaries
    assert reads == []
    assert set(copy.deepcopy(now)) == set(map(copy.copy, before))
    await log.retry_runs(state="failed")
    await log.purge(0, keep_keys=0)
    (retried,) = set(await log.list_runs(state="pending")) - set(before)
    assert retried.id == before[-1].id
    assert [run for run in before if run in now] == before


async def test_a_list_is_read_on_other_threads(log: EffectLog, small_portions: None) -> None:
    runs = await log.list_runs(state="succeeded")
    texts = await asyncio.gather(*(asyncio.to_thread(lambda run=run: run.args["text"]) for run in runs))
    assert texts == ["c", "b", "a"]


async def test_what_is_read_later_is_as_it_is_then(log: EffectLog, small_portions: None) -> None:
    later, *_, failed = await log.list_runs()
    async with log.worker():
        await log.retry_runs(state="failed")
        with pytest.raises(Exception, match="REFUSED"):
            await (await log.get_run(failed.id)).result(20)
    assert (failed.state, len(failed.attempts)) == (RunState.FAILED, 2)
    await log.cancel_runs(state="pending")
    await log.purge(0, state="cancelled", keep_keys=0)
    with pytest.raises(RunNotFound, match=later.id):
        _ = later.args


async def test_a_list_outlives_its_log_as_far_as_it_was_read(log: EffectLog) -> None:
    own = isinstance(log.run_service.engine.store, DictStore)
    runs = [] if own else await log.list_runs()
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(find, "PORTION", 10)
        large = await log.list_runs()
    await log.close()
    assert [run.args["text"] for run in runs][:2] == ["later", "c"][: len(runs)]
    with pytest.raises(StoreClosed, match="is closed; open it again"):
        _ = large[0].args
    assert large[0].state == "pending"
