"""A task with ``key=`` is durable when it is called as before, and a task without one says that it isn't."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from effectlog import (
    ConfigurationError,
    DecodingError,
    EffectLog,
    EffectLogWarning,
    EncodingError,
    IdempotencyConflict,
    KeyTemplateError,
    Retry,
    RunFailed,
    durable_task,
    effect,
)

SENT: list[object] = []
QUICK = Retry(delay=0)


@pytest.fixture(autouse=True)
def _afresh(monkeypatch: pytest.MonkeyPatch) -> None:
    SENT.clear()
    monkeypatch.delenv("EFFECTLOG_STORE", raising=False)


@pytest.fixture
def opened(tmp_path: Path) -> Iterator[EffectLog]:
    with EffectLog(tmp_path / "runs.db", check_store=False) as log:
        yield log


class Declined(Exception):
    def __init__(self, code: str, *, amount: int) -> None:
        super().__init__(f"declined: {code}")
        self.code, self.amount = code, amount


class Bank:
    class Closed(Exception):
        pass


@effect(key="charge:{order}")
def charge(order: str) -> str:
    SENT.append(order)
    return f"ch_{order}"


@effect(key="charge:{order}")
async def charge_async(order: str) -> str:
    SENT.append(order)
    return f"ch_{order}"


@durable_task(key="order:{order}:{currency}")
def pay(order: str, cents: int = 1, *, currency: str = "EUR") -> str:
    return charge(order)


@durable_task(key=lambda order: f"order:{order}")
async def pay_async(order: str) -> str:
    return await charge_async(order)


class Shop:
    @classmethod
    @durable_task(key="order:{order}")
    def above(cls, order: str) -> str:
        return cls.__name__ + charge(order)

    @durable_task(key="order:{order}")
    @classmethod
    def below(cls, order: str) -> str:
        return cls.__name__ + charge(order)

    @staticmethod
    @durable_task(key="order:{order}")
    def static(order: str) -> str:
        return "Shop" + charge(order)


class Branch(Shop):
    pass


@dataclass
class Payment:
    order: str

    @durable_task(key="refund:{self.order}:{cents}")
    def refund(self, cents: int) -> str:
        return f"{type(self).__name__} {charge(self.order)} {cents}"


@dataclass
class Deposit(Payment):
    pass


class Provider:
    @durable_task(key="one")
    def pay(self) -> None: ...


def keys(log: EffectLog) -> list[str]:
    return sorted(run.idempotency_key for run in log.sync.list_runs())


# --- The key ------------------------------------------------------------------------------------------------


def test_a_repeated_call_sends_nothing(opened: EffectLog) -> None:
    assert [pay("A", 5), pay(order="A", cents=5)] == ["ch_A"] * 2
    assert (SENT, keys(opened)) == (["A"], ["order:A:EUR"])
    with pytest.raises(IdempotencyConflict, match="value for cents"):
        pay("A", 6)


async def test_an_async_task_is_awaited_as_before(log: EffectLog) -> None:
    assert await asyncio.gather(pay_async("A"), pay_async("A")) == ["ch_A"] * 2
    assert SENT == ["A"]
    with pytest.raises(ConfigurationError, match=r"asyncio\.to_thread\(pay, \.\.\.\)"):
        pay("B")
    assert await asyncio.to_thread(pay, "B") == "ch_B"


def test_every_way_to_make_a_run_uses_the_key_and_a_given_key_wins(opened: EffectLog) -> None:
    log = opened.sync
    assert log.run(pay, "A") == pay("A")
    assert [log.enqueue(pay, "B").created for _ in range(2)] == [True, False]
    assert [run.created for run in log.enqueue_many(pay, [("B",), ("C",)])] == [False, True]
    log.enqueue_many(pay, [("A",)], ["many"])
    pay.once("once", "A")
    pay.with_options(idempotency_key="options")("A")
    assert keys(opened) == ["many", "once", "options", "order:A:EUR", "order:B:EUR", "order:C:EUR"]


def test_a_key_function_runs_on_the_callers_thread(opened: EffectLog) -> None:
    request = threading.local()

    @durable_task(key=lambda: request.id)
    def handle() -> None: ...

    request.id = "one"
    opened.sync.enqueue(handle)
    request.id = "two"
    opened.sync.run(handle)
    assert keys(opened) == ["one", "two"]


def test_a_plain_call_computes_its_concurrency_key_on_the_callers_thread(opened: EffectLog) -> None:
    request = threading.local()

    @durable_task(key="one", concurrency_key=lambda: request.tenant)
    def for_tenant() -> str:
        return "done"

    request.tenant = "ann"
    assert for_tenant() == "done"


@pytest.mark.parametrize("method", ["above", "below", "static"])
def test_a_method_is_called_through_its_class_or_an_instance(opened: EffectLog, method: str) -> None:
    assert getattr(Shop, method)("A") == getattr(Shop(), method)("A") == "Shopch_A"
    assert SENT == ["A"]
    if method != "static":
        with pytest.raises(ConfigurationError, match="inherited"):
            getattr(Branch, method)("B")


def test_an_instance_is_stored_like_an_argument_or_refused(opened: EffectLog) -> None:
    one = Deposit("A")
    calls = [one.refund(5), Payment.refund(one, 5), opened.sync.run(Payment.refund, one, cents=5)]
    calls += [one.refund.once("refund:A:5", 5), one.refund.with_options(correlation_id="c")(5)]
    assert (calls, SENT) == (["Deposit ch_A 5"] * 5, ["A"])
    with pytest.raises(ConfigurationError, match=r"log\.enqueue\(Payment\.refund, instance"):
        opened.sync.enqueue(one.refund, 5)
    with pytest.raises(EncodingError, match=r"argument 'self'.*register"):
        Provider().pay()
    assert keys(opened) == ["refund:A:5"]


def test_a_method_may_be_bound_before_it_is_decorated(opened: EffectLog) -> None:
    class Gateway:
        def pay(self, order: str) -> str:
            return charge(order)

    pay_by_gateway = durable_task(key="{order}")(Gateway().pay)
    assert pay_by_gateway("A") == pay_by_gateway("A")
    assert SENT == ["A"]


def test_a_call_inside_a_task_is_a_run_of_its_own(opened: EffectLog) -> None:
    @durable_task(retry=QUICK)
    def basket(attempts: list[int]) -> list[str]:
        paid = [pay("A"), pay("B")]
        SENT.append("body")
        if SENT.count("body") == 1:
            raise OSError
        return paid

    assert pay("A") == "ch_A"
    assert opened.sync.run(basket, []) == ["ch_A", "ch_B"]
    assert SENT == ["A", "B", "body", "body"]


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
async def test_a_forgotten_await_inside_a_task_fails_the_run(log: EffectLog) -> None:
    @durable_task(retry=Retry(max_attempts=1))
    async def forgets() -> None:
        pay_async("A")

    with pytest.raises(RunFailed, match=r"pay_async\(\.\.\.\) without awaiting"):
        await log.run(forgets)


@pytest.mark.parametrize("beside", [{"on": "order.placed"}, {"every": "0 0 * * *"}])
def test_a_key_is_refused_beside_an_event_or_a_schedule(beside: dict[str, str]) -> None:
    with pytest.raises(ConfigurationError, match="key= excludes on= and every="):
        durable_task(key="{tick}", **beside)(lambda tick: None)


def test_a_bad_key_or_call_records_nothing(opened: EffectLog) -> None:
    with pytest.raises(KeyTemplateError, match=r"\(key=\).*not one of its parameters"):
        durable_task(key="{nothing}")(lambda order: None)
    with pytest.raises(TypeError, match="missing a required argument: 'order'"):
        pay()
    assert keys(opened) == []


def test_a_decorator_that_supplies_an_argument_is_refused_with_a_cure(opened: EffectLog) -> None:
    @functools.wraps(charge)
    def supplied() -> str:
        return charge("A")

    with pytest.raises(TypeError, match="put @durable_task on a function that calls this one"):
        durable_task(key="one", name="supplied")(supplied)()
    assert durable_task(key="one")(lambda: supplied())() == "ch_A"  # noqa: PLW0108

    without_key = durable_task(name="supplied-without-key")(supplied)
    with pytest.raises(TypeError, match=r"needs no record, write \w+\.__wrapped__\(\.\.\.\)"):
        without_key()
    assert (without_key.__wrapped__(), SENT) == ("ch_A", ["A", "A"])


def test_the_wrapped_function_stays_plain(opened: EffectLog) -> None:
    assert [pay.__wrapped__("A"), pay.__wrapped__("A")] == ["ch_A"] * 2
    assert (SENT, keys(opened)) == (["A", "A"], [])


def test_a_default_that_cannot_be_stored_does_not_break_a_repeat(opened: EffectLog) -> None:
    @durable_task(key="{order}")
    def guarded(order: str, lock: Any = threading.Lock()) -> str:  # noqa: B008
        return charge(order)

    assert guarded("A") == guarded("A")


# --- The log ------------------------------------------------------------------------------------------------

SCRIPT = """
import os, sys
from effectlog import durable_task, effect

@effect(key="charge")
def charge():
    print("charged", flush=True)

@durable_task(name="pay", key="{order}")
def pay(order):
    charge()
    if "die" in sys.argv:
        os.kill(os.getpid(), 9)
    return order

print(pay("A"))
from effectlog import EffectLog
with EffectLog(":memory:") as own:
    pay("B")
    print(len(own.sync.list_runs()))
"""


def test_without_a_log_the_call_names_both_cures() -> None:
    with pytest.raises(ConfigurationError, match=r"pay\(\.\.\.\).*with EffectLog.*EFFECTLOG_STORE"):
        pay("A")
    assert SENT == []


def test_the_store_of_the_environment_serves_until_the_program_opens_a_log(tmp_path: Path) -> None:
    def started(*words: str) -> tuple[str, str]:
        environment = os.environ | {"EFFECTLOG_STORE": str(tmp_path / "runs.db")}
        command = [sys.executable, "-W", "error", "-c", SCRIPT, *words]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        return done.stdout, done.stderr

    assert started("die") == ("charged\n", "")
    assert started() == ("A\ncharged\n1\n", "")


# --- Results and errors -------------------------------------------------------------------------------------


def test_the_first_caller_gets_the_value_itself_and_no_caller_a_check_of_its_type(opened: EffectLog) -> None:
    made = ["not", "a", "str"]

    @durable_task(key="one")
    def wrongly_declared() -> str:
        return made

    assert wrongly_declared() is made
    assert wrongly_declared() == made
    assert wrongly_declared() is not made


def test_a_result_that_cannot_be_stored_reaches_the_first_caller_only(opened: EffectLog) -> None:
    @durable_task(key="{order}")
    def locks(order: str) -> Any:
        charge(order)
        return threading.Lock()

    @durable_task(retry=QUICK)
    def uses() -> None:
        with contextlib.suppress(BaseException):
            locks("A").locked()
        charge("never")

    with pytest.warns(EffectLogWarning, match="has succeeded, but its result could not be stored.*register"):
        assert not locks("A").locked()
    repeated = locks("A")
    with pytest.raises(EncodingError, match="Only its first caller"):
        repeated.locked()
    with pytest.raises(DecodingError, match="could not be stored"):
        opened.sync.run(locks, "A")
    with pytest.raises(RunFailed, match="Only its first caller"):
        opened.sync.run(uses)
    assert SENT == ["A"]


def test_a_change_to_an_argument_that_the_caller_would_miss_is_reported(opened: EffectLog) -> None:
    @durable_task(key="one")
    def fills(basket: list[str], name: str) -> None:
        basket.append(name)

    with pytest.warns(EffectLogWarning, match="changed its argument basket\\.") as caught:
        fills([], "tea")
    assert caught[0].filename == __file__


def test_the_tasks_own_error_is_caught_as_before_and_a_repeat_says_that_it_is_one(opened: EffectLog) -> None:
    @durable_task(key="{order}", retry=Retry(give_up_on=Declined))
    def refuses(order: str) -> None:
        SENT.append(order)
        raise Declined("no_funds", amount=5)

    for is_repeat in (False, True):
        with pytest.raises(Declined) as caught:
            refuses("A")
        error = caught.value
        assert isinstance(error, RunFailed)
        assert (error.code, error.amount, str(error)) == ("no_funds", 5, "declined: no_funds")
        assert ("is a replay" in "".join(error.__notes__)) == is_repeat
        assert ("so nothing was sent" in error.__notes__[-1]) == is_repeat
    assert SENT == ["A"]
    for as_today in (lambda: refuses.once("A", "A"), lambda: opened.sync.run(refuses, "A")):
        with pytest.raises(RunFailed) as plain:
            as_today()
        assert type(plain.value) is RunFailed


def test_the_first_caller_gets_the_errors_cause_and_what_cannot_be_stored(opened: EffectLog) -> None:
    response, cause = threading.Lock(), KeyError("card")

    @durable_task(key="one", retry=Retry(max_attempts=1))
    def aborts() -> None:
        error: Any = Declined("no_funds", amount=5)
        error.response = response
        raise error from cause

    with pytest.raises(Declined) as first:
        aborts()
    assert first.value.response is response
    assert first.value.__cause__ is cause
    with pytest.raises(Declined) as repeated:
        aborts()
    with pytest.raises(AttributeError, match="has not kept response"):
        _ = repeated.value.response


@durable_task(key="one", retry=Retry(max_attempts=1))
async def inner() -> None:
    raise SENT[0]


@durable_task(key="one")
async def outer() -> None:
    await inner()


@pytest.mark.parametrize(
    "error", [KeyError("sku"), FileNotFoundError(2, "gone", "a.txt"), Bank.Closed("now")]
)
async def test_built_in_and_nested_errors_pass_through_nested_calls(log: EffectLog, error: Exception) -> None:
    SENT.append(error)
    with pytest.raises(type(error)) as caught:
        await outer()
    assert (str(caught.value), caught.value.args) == (str(error), error.args)
