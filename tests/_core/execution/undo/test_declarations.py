"""Danger: an undo that can't be called is found out only when a run has failed, or after a deploy."""

from __future__ import annotations

import gc
from pathlib import Path
from typing import Any

import pytest
from support.on_each_store import asked, reached

from effectlog import ConfigurationError, EffectLog, Retry, RunFailed, durable_task, effect

got: list[Any] = []


@effect(key="give back")
def give_back(charge: str, order: str) -> None:
    got.append((charge, order))


def takes_result(charge: str) -> None:
    got.append(charge)


def takes_arguments(cents: int, order: str) -> None:
    got.append((cents, order))


def takes_result_last(order: str, /, result: str, *, note: str = "own default") -> None:
    got.append((order, result, note))


def takes_nothing(*, reason: str = "own", **others: Any) -> None:
    got.append((reason, others))


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (takes_result, "ch_1"),
        (takes_arguments, (500, "A")),
        (takes_result_last, ("A", "ch_1", "own default")),
        (takes_nothing, ("own", {})),
    ],
)
def test_it_gets_the_result_and_the_parameters_that_it_names(
    tmp_path: Path, function: Any, expected: Any
) -> None:
    @effect(key="charge", undo=effect(key="any")(function))
    def charge(order: str, cents: int = 500) -> str:
        return "ch_1"

    @durable_task(name=f"declared.{function.__name__}", on_failure="undo", retry=Retry(max_attempts=1))
    def buy() -> None:
        charge("A")
        raise ValueError

    got.clear()
    with EffectLog(tmp_path / "runs.db") as log, pytest.raises(RunFailed):
        log.sync.run(buy)
    assert got == [expected]


def made_by_a_factory() -> Any:
    @effect(key="made")
    def made() -> None: ...

    return made


class Shop:
    @effect(key="method")
    def method(self, order: str) -> None: ...

    @staticmethod
    @effect(key="static")
    def static(order: str) -> None: ...


@effect(key="twice", undo=give_back)
def has_an_undo(order: str) -> str: ...


@effect(key="unclear")
def unclear(reason: str = "asked for") -> None: ...


@effect(key="typo")
def typo(charge: str, ordr: str) -> None: ...


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"undo": takes_result}, "is not an effect"),
        ({"undo": "give_back"}, "is not an effect"),
        ({"undo": give_back, "transactional": True}, "excludes transactional"),
        ({"undo": Shop().method}, "a method can't have or be an undo"),
        ({"undo": Shop.method}, "a method can't have or be an undo"),
        ({"undo": has_an_undo}, "an undo is never undone"),
        ({"undo": unclear}, "may or may not want the effect's result as 'reason'"),
        ({"undo": typo}, "needs 'ordr'.*by name: order"),
        ({"undo": give_back, "ignore": "order"}, "names order, which ignore="),
        ({"undo": effect(key="nameless")(lambda: None)}, "no name of its own"),
    ],
)
def test_an_undo_that_can_not_work_is_refused_where_it_is_written(options: dict[str, Any], says: str) -> None:
    def charge(order: str) -> str: ...

    with pytest.raises(ConfigurationError, match=says):
        effect(key="charge", **options)(charge)


def test_two_undos_of_one_name_are_refused() -> None:
    first, second = made_by_a_factory(), made_by_a_factory()
    with pytest.raises(ConfigurationError, match="no name of its own"):
        effect(key="charge", undo=second)(takes_result)
    del first
    effect(key="charge", undo=second)(takes_result)


def test_a_method_has_no_undo_but_a_static_method_is_one() -> None:
    with pytest.raises(ConfigurationError, match="a method can't have or be an undo"):

        class Till:
            @effect(key="charge", undo=give_back)
            def charge(self, order: str) -> str: ...

    effect(key="charge", undo=Shop.static)(takes_arguments)


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"on_failure": "undo", "on_dead": "other"}, "excludes on_dead="),
        ({"on_failure": "ignore"}, "not 'undo'"),
    ],
)
def test_a_task_has_one_way_to_handle_its_failure(options: dict[str, Any], says: str) -> None:
    with pytest.raises(ConfigurationError, match=says):
        durable_task(**options)(takes_result)


# --- Code that changes between the effect and its undo ------------------------------------------------------

deployed: dict[str, Any] = {}


def deploy(undo: Any) -> None:
    deployed.clear()
    gc.collect()
    deployed["charge"] = effect(key="charge", name="declared.charge", undo=undo)(lambda order, cents: "ch_1")


@durable_task(name="declared.buy", retry=Retry(max_attempts=1))
def buy() -> None:
    deployed["charge"]("A", 500)
    raise ValueError


async def failed_run(log: EffectLog) -> Any:
    got.clear()
    with pytest.raises(RunFailed) as raised:
        await log.run(buy)
    return await log.get_run(raised.value.run_id)


@pytest.mark.slow
@pytest.mark.parametrize("before", ["no undo", "fewer parameters"])
async def test_an_effect_without_stored_arguments_is_a_question_to_a_person(
    log: EffectLog, before: str
) -> None:
    deploy(None if before == "no undo" else effect(key="u", name="declared.undo")(takes_result))
    run = await failed_run(log)
    deployed.clear()
    deploy(effect(key="u", name="declared.undo")(takes_arguments))
    async with log.worker():
        child = await run.undo(by="ann")
        (question,) = await asked(child)
        assert "Undo it by hand, then approve" in question.text
        await log.approve(child.id, "undo:charge", by="ann")
        assert (await child.result(20))["undone"] == ["charge"]
    assert got == []


@pytest.mark.slow
async def test_a_worker_without_the_undo_gives_the_run_back_instead_of_skipping_it(log: EffectLog) -> None:
    deploy(effect(key="u", name="declared.undo")(takes_result))
    run = await failed_run(log)
    deploy(None)
    async with log.worker():
        child = await run.undo(by="ann")
        while not (record := await reached(child, "pending")).error:
            pass
    assert "is undone by declared.undo, which no effect in this process has" in record.error.message
    assert [attempt.outcome for attempt in record.attempts] == ["released"]
