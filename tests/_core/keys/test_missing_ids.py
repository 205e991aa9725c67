"""Danger: an id in a run key is missing, so a second payment gets the first one's receipt without a word."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from support.on_each_store import store

from effectlog import (
    EffectLog,
    KeyTemplateError,
    RunFailed,
    RunPurged,
    current_transaction,
    durable_task,
    effect,
)
from effectlog._core.runs import enqueue
from effectlog.log import PreparedCall

__all__ = ["store"]
TITLE = "And Then There Were None"


@pytest.fixture
def log() -> Iterator[EffectLog]:
    with EffectLog(":memory:") as log:
        yield log


def declared(key: Any, **options: Any) -> Any:
    @durable_task(key=key, name=uuid.uuid4().hex, **options)
    def top_up(request: Any = None) -> None: ...

    return top_up


def keys_in(log: EffectLog) -> list[str | None]:
    return [run.idempotency_key for run in log.sync.list_runs()]


MISSING = [
    ("{request}", "{request?}", None),
    ("{request}", "{request?}", ""),
    ("{request}", "{request?}", " "),
    ("{request}", "{request?}", str(None)),
    ("{request!r}", "{request?!r}", ""),
    ("{request!s:>8}", "{request?!s:>8}", None),
    ("{request[id]}", "{request[id]?}", {"id": None}),
]


@pytest.mark.parametrize(("required", "optional", "value"), MISSING)
def test_a_missing_field_is_refused_and_an_optional_one_has_the_same_key(
    log: EffectLog, required: str, optional: str, value: Any
) -> None:
    for _ in range(2):
        with pytest.raises(KeyTemplateError, match="The key must stay the same") as refused:
            declared(f"top-up:{required}:1")(value)
    assert f"write {optional.partition('?')[0]}?}}" in str(refused.value)
    lenient = declared(f"top-up:{optional}:1")
    lenient(value), lenient(value)
    assert keys_in(log) == [f"top-up:{required}:1".format(request=value)]


KEY = f"top-up:{None}"
WAYS: dict[str, Any] = {
    "call": lambda log, task: task(),
    "run": lambda log, task: log.sync.run(task),
    "enqueue": lambda log, task: log.sync.enqueue(task),
    "batch": lambda log, task: log.sync.enqueue_many(task, [("A",), (None,)]),
    "with_options": lambda log, task: log.sync.enqueue(task.with_options(idempotency_key=KEY), 5),
    "once": lambda log, task: task.once(KEY, 5),
    "keys of a batch": lambda log, task: log.sync.enqueue_many(task, [(5,)], idempotency_keys=[KEY]),
    "on_commit": lambda log, task: PreparedCall(log, task, (), {}, print),
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("key", ["top-up:{request}", lambda request=None: f"top-up:{request}"])
def test_no_way_makes_a_run_without_its_id(log: EffectLog, way: str, key: Any) -> None:
    with pytest.raises(KeyTemplateError, match=r"no run of .* was made, because .*'top-up:None'"):
        WAYS[way](log, declared(key))
    assert keys_in(log) == []


async def test_an_async_caller_is_refused_too(store: str) -> None:
    @durable_task(key="top-up:{request}", name=uuid.uuid4().hex)
    async def top_up(request: str | None) -> None: ...

    async with EffectLog(store) as log:
        for call in (top_up, lambda request: log.enqueue(top_up, request)):
            with pytest.raises(KeyTemplateError):
                await call(None)
        assert await log.list_runs() == []


def test_a_transaction_is_refused_too(tmp_path: Path) -> None:
    top_up, name = declared("top-up:{request}"), uuid.uuid4().hex

    @effect(key="order", name=name, transactional=True)
    def order() -> None:
        log.sync.within(current_transaction()).enqueue(top_up)

    with EffectLog(str(tmp_path / "shop.db")) as log:
        with pytest.raises(KeyTemplateError):
            durable_task(key="order", name=name, retry="caller")(order)()
        assert keys_in(log) == ["order"]


@pytest.mark.parametrize("by_once", [False, True])
def test_a_refused_child_fails_its_parent_which_finishes_once_the_field_is_optional(
    log: EffectLog, by_once: bool
) -> None:
    name, charges = uuid.uuid4().hex, []
    charge = effect(key="charge", name=name, in_doubt="hold")(lambda: charges.append(1))

    @durable_task(key="order", name=f"order {name}", retry="caller")
    def order() -> None:
        charge()
        child() if by_once else log.sync.enqueue(child)

    child = declared("top-up:{request}")
    with pytest.raises(RunFailed, match=r"write \{request\?\}"):
        order()
    child = declared("top-up:{request?}")
    order()
    assert (charges, keys_in(log)) == ([1], [KEY, "order"])


@dataclass(slots=True)
class Book:
    title: str


@pytest.mark.parametrize("value", [0, False, "Nonesuch", TITLE, [TITLE], {"title": TITLE}, Book(TITLE)])
@pytest.mark.parametrize("key", ["top-up:{request}", lambda request: f"top-up:{request}"])
def test_a_value_that_is_there_makes_its_run(log: EffectLog, key: Any, value: Any) -> None:
    top_up = declared(key)
    assert [log.sync.enqueue(top_up, value).created for _ in range(2)] == [True, False]


@pytest.mark.parametrize(
    "book", [SimpleNamespace(title=TITLE), Path(f"{TITLE}.epub"), TITLE.replace(" ", "_")]
)
def test_a_key_may_hold_a_changed_title_from_any_argument(log: EffectLog, book: Any) -> None:
    declared(lambda _: "book:And-Then-There-Were-None", ignore=["request"])(book)


def test_a_callers_own_key_needs_no_field_of_the_template(log: EffectLog) -> None:
    declared("top-up:{request}").once("top-up:7")


def test_an_event_without_its_id_is_refused_unless_its_payload_has_the_word() -> None:
    declared(None, on=(event := uuid.uuid4().hex))
    with EffectLog(":memory:") as log:
        with pytest.raises(KeyTemplateError, match=f"no run of event '{event}' was made"):
            log.sync.emit(event, 5, idempotency_key=KEY)
        log.sync.emit(event, {"title": TITLE}, idempotency_key=TITLE)
        assert keys_in(log) == [TITLE]


@pytest.mark.parametrize("ignore", [[], ["request"]])
def test_a_run_that_exists_answers_and_so_does_its_kept_key(
    store: str, monkeypatch: pytest.MonkeyPatch, ignore: list[str]
) -> None:
    old, calls = uuid.uuid4().hex, []

    def top_up(request: Any = None) -> str:
        calls.append(request)
        return "receipt"

    with EffectLog(store) as log:
        with monkeypatch.context() as patch:
            patch.setattr(enqueue, "missing_id", lambda *_: None)
            durable_task(key=lambda: KEY, name=old, ignore=ignore)(top_up)()
        renamed = durable_task(key=lambda: KEY, name=f"new {old}", aliases=[old], ignore=ignore)(top_up)
        assert renamed() == "receipt"
        with pytest.raises(KeyTemplateError):
            declared(None).once(KEY)  # Another task's run doesn't count.
        assert log.sync.purge(older_than=timedelta(0)) == 1
        with pytest.raises(RunPurged):
            renamed()
    assert calls == [None]
