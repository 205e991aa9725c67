"""Danger: a plain "retry" ships after a refund, or a needless condition makes an operator hesitate."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress

import pytest

from effectlog import Destination, EffectLog, RunFailed, current_log, durable_task, effect
from effectlog.store.sqlite import SqliteStore
from effectlog.testing import MovableClock

pytestmark = pytest.mark.filterwarnings("ignore::effectlog.EffectLogWarning")

ERRORS = {"refused": LookupError, "down": ConnectionRefusedError, "lost": TimeoutError}
CONDITION = "If the work was reversed, or done in another way, leave this run as it is"
DEPOT = Destination("depot", retention=86400, settle=0)


@effect(key="{what}", destination=DEPOT, final=LookupError, not_applied=ConnectionRefusedError)
async def post(what: str, trouble: str = "") -> None:
    """All steps share one function, as the entries of a ledger do."""
    if trouble:
        raise ERRORS[trouble](what)


@effect(key="page", after_doubt=True)
async def page_the_operator() -> None: ...


@effect(key="side:{side}", not_applied=ConnectionRefusedError, ignore=["both"])
async def meet(side: str, both: asyncio.Barrier) -> None:
    await both.wait()
    if side == "left":
        raise ConnectionRefusedError


@durable_task(key="back")
async def pay_back() -> None: ...


async def refunds() -> None:
    await post("a refund")


async def refunds_concurrently() -> None:
    await asyncio.gather(post("a refund"), post("a voucher"))


async def enqueues_a_refund() -> None:
    await current_log().enqueue(pay_back)


@durable_task(key="{how}", retry="caller")
async def reacts(how: str, trouble: str) -> None:
    await post("the charge")
    (error,) = await asyncio.gather(post("parcel", trouble), return_exceptions=True)
    await globals()[how]()
    raise error


@durable_task(key="one", retry="caller")
async def stops_at_its_error() -> None:
    await post("the charge")
    await post("parcel", "down")


@durable_task(key="one", retry="caller")
async def has_a_sibling() -> None:
    both = asyncio.Barrier(2)
    error, _ = await asyncio.gather(meet("left", both), meet("right", both), return_exceptions=True)
    raise error


@durable_task(key="one", retry="caller")
async def skips_a_refusal() -> None:
    with suppress(LookupError):
        await post("receipt", "refused")
    await stops_at_its_error.spec.function()


@durable_task(key="one", retry="caller")
async def sends_a_declared_alert() -> None:
    try:
        await post("parcel", "down")
    finally:
        await page_the_operator()


@pytest.fixture(params=["real times", "equal times"])
async def shop(request, terminal):
    clock = {"clock": MovableClock(time.time())} if request.param == "equal times" else {}
    async with EffectLog(SqliteStore(terminal.store, **clock)) as log:
        yield log


@pytest.mark.parametrize("trouble", ERRORS)
@pytest.mark.parametrize("how", [refunds, refunds_concurrently, enqueues_a_refund])
async def test_a_step_after_the_failure_makes_the_advice_conditional(shop, caplog, how, trouble) -> None:
    with pytest.raises(RunFailed, match=CONDITION):
        await shop.run(reacts, how.__name__, trouble)
    (line,) = [line for line in caplog.messages if "is a dead letter" in line]
    assert CONDITION in line or "See the run for the next step" in line


@pytest.mark.parametrize(
    "task", [stops_at_its_error, has_a_sibling, skips_a_refusal, sends_a_declared_alert], ids=repr
)
async def test_an_ordinary_failure_keeps_its_plain_advice(shop, terminal, task) -> None:
    with pytest.raises(RunFailed, match="Once the cause is gone, call the task again"):
        await shop.run(task)
    assert CONDITION not in " ".join(terminal.inside("doctor").out.split())


async def test_the_log_line_of_an_ordinary_failure_names_the_step_itself(shop, caplog) -> None:
    with pytest.raises(RunFailed):
        await shop.run(stops_at_its_error)
    assert "is a dead letter. Once the cause is gone, call the task again" in caplog.text
