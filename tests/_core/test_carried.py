"""Each attempt sees its caller's carried variables and the log's ``around=``, on whichever worker."""

from __future__ import annotations

import contextvars
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from support.on_each_store import log, reached, store
from support.polling import eventually

from effectlog import (
    ConfigurationError,
    EffectLog,
    EncodingError,
    IdempotencyConflict,
    Retry,
    RunFailed,
    carry,
    current_log,
    durable_task,
    effect,
)
from effectlog._core import carried

__all__ = ["log", "store"]

tenant: contextvars.ContextVar[Any] = contextvars.ContextVar("tenant")
session: contextvars.ContextVar[Any] = contextvars.ContextVar("session")
SEEN: list[Any] = []
ONCE = Retry(max_attempts=1)


@pytest.fixture(autouse=True)
def _afresh(monkeypatch: pytest.MonkeyPatch) -> None:
    SEEN.clear()
    monkeypatch.setattr(carried, "declared", {})


@contextmanager
def of(value: Any) -> Iterator[None]:
    token = tenant.set(value)
    try:
        yield
    finally:
        tenant.reset(token)


@dataclass
class Account:
    name: str


@durable_task
def whose() -> Any:
    return tenant.get("unset")


@durable_task
async def whose_async() -> Any:
    return tenant.get("unset")


@durable_task(on="carried.happened")
def hears(payload: int) -> Any:
    return tenant.get("unset")


@durable_task
def buries(run_id: str, error: str) -> None:
    SEEN.append(("dead", tenant.get("unset")))


@effect(key="cancel")
def cancel() -> None:
    SEEN.append(("undo", tenant.get("unset"), session.get(None) == threading.get_ident()))


@effect(key="book", undo=cancel)
def book() -> None: ...


@pytest.mark.parametrize("task", [whose, whose_async])
async def test_a_worker_sets_the_callers_value_and_not_its_own(log: EffectLog, task: Any) -> None:
    before = await log.enqueue(task)
    carry(tenant)
    with of(Account("ann")):
        runs = [await log.enqueue(task), *await log.emit("carried.happened", 1)]
    runs += [await log.enqueue(task), before]
    with of("the worker's"):
        async with log.worker():
            results = [await run.result() for run in runs]
    assert results == [Account("ann"), Account("ann"), "unset", "the worker's"]


async def test_children_undos_and_dead_letters_get_the_value(log: EffectLog) -> None:
    @durable_task(retry=ONCE, on_failure="undo")
    def fails() -> None:
        book()
        SEEN.append(("once", whose.once("a")))
        with of("bob"):
            child = current_log().sync.enqueue(whose.with_options(idempotency_key="b"))
        SEEN.append(("child", child.result()))
        raise ValueError

    @durable_task(retry=ONCE, on_dead=buries)
    def dies() -> None:
        raise ValueError

    carry(tenant)
    with of("ann"):
        runs = [await log.enqueue(fails), await log.enqueue(dies)]
    async with log.worker():
        for run in runs:
            await reached(run, "failed")
            for child in await log.list_runs(parent_id=run.id):
                await (await log.get_run(child.id)).result()
    assert set(SEEN) == {("once", "ann"), ("child", "bob"), ("undo", "ann", False), ("dead", "ann")}


async def test_a_key_of_one_tenant_never_gives_its_result_to_another(log: EffectLog) -> None:
    keyed = whose.with_options(idempotency_key="k")
    earlier = whose.with_options(idempotency_key="before the declaration")
    await log.run(earlier)
    carry(tenant)
    with of("ann"):
        assert [await log.run(keyed), await log.run(keyed), await log.run(earlier)] == ["ann", "ann", "unset"]
        for _ in range(2):
            await log.emit("carried.happened", 1, idempotency_key="k")
    with pytest.raises(IdempotencyConflict, match="value for carried tenant"):
        await log.run(keyed)
    with of("bob"):
        with pytest.raises(IdempotencyConflict, match="compare=False"):
            await log.run(keyed)
        with pytest.raises(IdempotencyConflict, match="value for carried tenant"):
            await log.emit("carried.happened", 1, idempotency_key="k")
        carry(tenant, compare=False)
        assert await log.run(keyed) == "ann"
        await log.emit("carried.happened", 1, idempotency_key="k")


async def test_a_worker_without_the_declaration_leaves_the_run_to_another(log: EffectLog) -> None:
    carry(tenant)
    with of("ann"):
        run = await log.enqueue(whose)
    carried.declared.clear()
    async with log.worker():
        record = await eventually(run.record, lambda record: record.error is not None)
    assert (record.state, record.attempts[0].outcome) == ("pending", "released")
    assert "'tenant', which this process doesn't declare" in record.error.message


async def test_a_value_that_cannot_be_stored_makes_no_run(log: EffectLog) -> None:
    carry(tenant)
    with of(threading.Lock()), pytest.raises(EncodingError, match=r"carried context variable.*tenant"):
        await log.enqueue(whose)
    assert await log.list_runs() == []


def test_only_one_context_variable_is_carried_under_a_name() -> None:
    assert carry(tenant) is tenant
    with pytest.raises(ConfigurationError, match="named 'tenant' is carried already"):
        carry(contextvars.ContextVar("tenant"))
    with pytest.raises(ConfigurationError, match="takes a context variable"):
        carry("tenant")


def test_a_module_that_is_imported_twice_has_both_variables_set() -> None:
    script, imported = (carry(contextvars.ContextVar("twice")) for _ in range(2))
    script.set("ann")
    context = contextvars.Context().run(carried.context_with, carried.current())
    assert context[script] == context[imported] == "ann"


def test_a_star_import_shadows_nothing_new() -> None:
    names: dict[str, Any] = {}
    exec("from effectlog import *", names)
    assert not {"carry", "caused_by"} & names.keys()


# --- around= ------------------------------------------------------------------------------------------------


@contextmanager
def in_session() -> Iterator[None]:
    token = session.set(threading.get_ident())
    SEEN.append(("enter", tenant.get("unset")))
    try:
        yield
    finally:
        session.reset(token)  # Raises in another context.
        SEEN.append("leave")


@asynccontextmanager
async def in_async_session() -> AsyncIterator[None]:
    with in_session():
        yield


@durable_task(retry=Retry(max_attempts=2, delay=0))
def in_own_session() -> None:
    SEEN.append(session.get() == threading.get_ident())
    raise ValueError


@durable_task(retry=Retry(max_attempts=2, delay=0))
async def in_own_session_async() -> None:
    in_own_session.__wrapped__()


@pytest.mark.parametrize(
    ("task", "around"),
    [
        (in_own_session, in_session),
        (in_own_session_async, in_session),
        (in_own_session_async, in_async_session),
    ],
)
def test_around_surrounds_each_attempt_in_its_thread_and_context(
    tmp_path: Path, task: Any, around: Any
) -> None:
    carry(tenant)
    with EffectLog(tmp_path / "runs.db", around=around) as opened:
        with of("ann"):
            run = opened.sync.enqueue(task)
        with opened.sync.worker(), pytest.raises(RunFailed, match="ValueError"):
            run.result()
    assert SEEN == [("enter", "ann"), True, "leave"] * 2


def test_around_surrounds_an_undo_on_the_undos_thread(tmp_path: Path) -> None:
    @durable_task(retry=ONCE, on_failure="undo")
    def books_in_vain() -> None:
        book()
        raise ValueError

    with EffectLog(tmp_path / "runs.db", around=in_session) as opened, pytest.raises(RunFailed):
        opened.sync.run(books_in_vain)
    assert SEEN[2:] == [("enter", "unset"), ("undo", "unset", True), "leave"]


@pytest.mark.parametrize(
    ("around", "said"),
    [(lambda: suppress(LookupError), "swallowed"), (in_async_session, "serves only 'async def'")],
)
def test_an_unfit_around_never_makes_a_run_succeed(tmp_path: Path, around: Any, said: str) -> None:
    with EffectLog(tmp_path / "runs.db", around=around) as opened, pytest.raises(RunFailed, match=said):
        opened.sync.run(in_own_session)


def test_an_entered_context_manager_is_refused_as_around() -> None:
    with pytest.raises(ConfigurationError, match="without calling it"):
        EffectLog(":memory:", around=in_session())
