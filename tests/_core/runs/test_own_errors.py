"""A view's ``except Declined`` must still work when the function has become a task with a key."""

from __future__ import annotations

import errno
import sys
from typing import Any

import pytest

from effectlog import EffectLog, Retry, RunFailed, durable_task, effect
from effectlog._base.error_info import failed_runs
from effectlog._core.runs.run import as_own_error, is_caused_by

ONCE = Retry(max_attempts=1)
raising: list[Exception] = []
seen: list[Any] = []


class Shop:
    class Declined(Exception):
        def __init__(self, code: str) -> None:
            super().__init__(code)
            self.code, self.message, self.run_id = code, f"Your card is {code}.", 7

        def __str__(self) -> str:
            return f"declined: {self.code}"


@effect(key="pay", final=Shop.Declined)
def pay() -> None:
    raise raising.pop()


@durable_task(key="one", retry=ONCE)
def fails(in_effect: bool = False) -> None:
    if in_effect:
        pay()
    raise raising.pop()


def call_fails(in_effect: bool) -> None:
    try:
        fails.once("inner", in_effect)
    except RunFailed as failed:
        raise as_own_error(failed) from None


@durable_task(key="one", retry=ONCE)
def lets_through(in_effect: bool) -> None:
    call_fails(in_effect)


@durable_task(retry=ONCE)
def without_key() -> None:
    raise raising.pop()


async def own_error(log: EffectLog, error: Exception, task: Any, *args: Any) -> Any:
    raising[:] = [error]
    with pytest.raises(RunFailed) as failed:
        await log.run(task.with_options(idempotency_key=repr(error)), *args)
    assert type(failed.value) is RunFailed
    own = as_own_error(failed.value)
    assert isinstance(own, RunFailed)
    assert own.run_id == failed.value.run_id
    return own


@pytest.mark.parametrize("in_effect", [False, True])
@pytest.mark.parametrize("task", [fails, lets_through])
async def test_the_error_has_the_tasks_class_text_and_fields(
    log: EffectLog, task: Any, in_effect: bool
) -> None:
    error = Shop.Declined("lost")
    error.add_note("order A-42")
    own = await own_error(log, error, task, in_effect)
    assert isinstance(own, Shop.Declined)
    assert (str(own), own.code, own.message) == ("declined: lost", "lost", "Your card is lost.")
    assert (own.args, own.__notes__[0]) == (("lost",), "order A-42")
    assert is_caused_by(own, Shop.Declined)
    notes = "".join(own.__notes__)
    assert f"run {own.run_id} failed with" in notes
    assert ("effectlog retry" in notes, "is a replay" in notes) == (not in_effect, False)
    awaited = failed_runs((await log.run_service.stored(own.run_id)).row.error)
    assert len(awaited) == (task is lets_through)


async def test_built_in_and_local_classes(log: EffectLog) -> None:
    class Local(KeyError):
        pass

    own = await own_error(log, PermissionError(errno.EACCES, "no", "a.txt"), fails)
    assert isinstance(own, PermissionError)
    assert (own.errno, own.filename, own.message) == (errno.EACCES, "a.txt", "[Errno 13] no: 'a.txt'")
    own = await own_error(log, Local("k"), fails)
    assert isinstance(own, Local)
    assert (own.args, str(own)) == (("k",), "'k'")
    own = await own_error(log, ExceptionGroup("two", [Local("k")]), fails)
    assert own.subgroup(Local).exceptions[0].args == ("k",)


async def test_a_class_that_is_not_loaded_gives_way_to_its_base(log: EffectLog) -> None:
    absent = type("Absent", (Shop.Declined,), {"__module__": "this"})
    raising[:] = [absent("lost")]
    with pytest.raises(RunFailed) as failed:
        await log.run(fails)
    absent.__module__ = "elsewhere"
    own = as_own_error(failed.value)
    assert isinstance(own, Shop.Declined)
    assert not isinstance(own, absent)
    assert "this" not in sys.modules


async def test_a_repeated_error_says_that_it_is_a_replay(log: EffectLog) -> None:
    await own_error(log, Shop.Declined("lost"), fails)
    own = await own_error(log, Shop.Declined("lost"), fails)
    assert str(own) == "declined: lost"
    assert "This error is a replay" in own.__notes__[-1]
    assert "nothing was sent" in own.__notes__[-1]


async def test_other_tasks_store_nothing_new(log: EffectLog) -> None:
    own = await own_error(log, Shop.Declined("lost"), without_key)
    assert (await log.run_service.stored(own.run_id)).error_fields is None
    assert isinstance(own, Shop.Declined)
    with pytest.raises(AttributeError, match="has kept no attributes"):
        _ = own.code


@effect(key="note")
def note() -> None:
    pass


@durable_task(retry=Retry(delay=0.0))
def handles() -> None:
    try:
        call_fails(False)
    except Shop.Declined as error:
        seen.append(error.code)
    note()  # From here on, the failure is replayed from a mark.
    if len(seen) == 1:
        raise RuntimeError("once more")


async def test_an_attempt_gets_the_same_fields_from_its_mark(log: EffectLog) -> None:
    raising[:], seen[:] = [Shop.Declined("lost")], []
    await log.run(handles)
    assert seen == ["lost", "lost"]
