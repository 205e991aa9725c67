"""Danger: something is undone that didn't happen, or stays done though it was to be undone."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
from support.allowed_warnings import allows
from support.dict_store import Database, DictStore
from support.on_each_store import asked, reached
from support.polling import eventually
from support.providers import answer, question_of

from effectlog import (
    ActionRefused,
    Applied,
    ConfigurationError,
    Destination,
    EffectLog,
    NotApplied,
    Rate,
    Retry,
    Run,
    RunFailed,
    RunHeld,
    current_attempt,
    current_log,
    durable_task,
    effect,
    operation_id,
    signal,
)
from effectlog.codec import JsonCodec
from effectlog.store.sqlite import SqliteStore
from effectlog.testing import MovableClock

pytestmark = allows("no-key")

ONE_TRY = Retry(max_attempts=1, delay=0)
done: list[str] = []
ids: set[str] = set()
trouble: dict[str, Exception] = {}
"""The error of each request that goes wrong. After a ``ConnectionResetError``, it has happened."""


class RefusedError(Exception):
    pass


@pytest.fixture(autouse=True)
def _nothing_yet() -> None:
    for kept in (done, ids, trouble):
        kept.clear()


def request(what: str) -> None:
    error = trouble.get(what)
    if error is None or isinstance(error, ConnectionResetError):
        done.append(what)
        ids.add(operation_id())
    if error is not None:
        raise error


@dataclass
class Booking:
    code: str


@effect(key="cancel:{booking.code}", not_applied=ConnectionRefusedError, final=RefusedError, in_doubt="hold")
async def cancel_booking(booking: Booking, what: str) -> None:
    assert booking == Booking(what.upper())
    request(f"undo {what}")


@effect(key="book:{what}", not_applied=ConnectionRefusedError, final=RefusedError, undo=cancel_booking)
async def book(what: str, secret: str = "a secret") -> Booking:
    request(what)
    return Booking(what.upper())


@effect(key="mail")
async def mail() -> None:
    request("mail")


@signal(key="go")
async def go() -> bool:
    return True


async def book_all(then_wait: bool = False) -> None:
    for what in ("flight", "hotel", "car"):
        await book(what)
    if then_wait:
        await go()


@durable_task(name="undo.trip", on_failure="undo", retry=ONE_TRY)
async def trip(then_wait: bool = False) -> None:
    await book_all(then_wait)


@durable_task(name="undo.plain trip", retry=ONE_TRY)
async def plain_trip(then_wait: bool = False) -> None:
    await book_all(then_wait)


async def failed(log: EffectLog, task: Any) -> Run[Any]:
    with pytest.raises(RunFailed) as raised:
        await log.run(task.with_options(idempotency_key="me"))
    return await log.get_run(raised.value.run_id)


async def undo_of(log: EffectLog, run: Run[Any]) -> Run[Any]:
    await reached(run, "failed", "cancelled")
    (child,) = await log.list_runs(parent_id=run.id, task=f"undo:{(await run.record()).task}")
    return await log.get_run(child.id)


BOTH_UNDONE = ["flight", "hotel", "undo hotel", "undo flight"]


async def test_a_worker_undoes_the_completed_effects_the_last_first(log: EffectLog) -> None:
    trouble["car"] = RefusedError("sold out")
    async with log.worker(tasks=[trip]):
        run = await log.enqueue(trip)
        child = await undo_of(log, run)
        result = await child.result(20)
    assert done == BOTH_UNDONE
    assert len(ids) == 4
    assert result == {"undone": ["book:hotel", "book:flight"], "failed": [], "kept": [], "runs": []}
    assert {effect.key for effect in (await child.record()).effects} == {
        "undo:book:hotel",
        "undo:book:flight",
    }


async def test_a_script_undoes_before_it_raises_and_never_again(log: EffectLog) -> None:
    trouble["car"] = RefusedError("sold out")
    for _ in range(2):
        with pytest.raises(RunFailed, match=r"sold out\. It is undone") as raised:
            await trip.once("me")
        assert raised.value.undone
        assert done == BOTH_UNDONE


async def test_a_run_joined_by_once_is_undone_without_a_worker(log: EffectLog) -> None:
    @durable_task(name="undo.agent")
    async def agent() -> list[str]:
        with pytest.raises(RunFailed):
            await trip.once("me")
        return list(done)

    trouble["car"] = RefusedError("sold out")
    assert await log.run(agent) == BOTH_UNDONE


@pytest.mark.parametrize("by", ["log.run", "worker"])
async def test_a_caller_of_once_waits_for_an_undo_that_takes_a_while(log: EffectLog, by: str) -> None:
    @durable_task(name="undo.patient agent")
    async def agent() -> list[str]:
        with pytest.raises(RunFailed, match="It is undone"):
            await trip.once("me")
        return list(done)

    trouble.update({"car": RefusedError(), "undo hotel": ConnectionResetError()})
    log._runtime = replace(log._runtime, patience=0.05)
    keyed = agent.with_options(idempotency_key="agent")
    if by == "log.run":
        with pytest.raises(RunHeld) as held:
            await log.run(keyed)
        await log.resolve(held.value.run_id, "undo:book:hotel", Applied(None), by="ann")
        assert await log.run(keyed) == BOTH_UNDONE
        return
    async with log.worker():
        run = await log.enqueue(keyed)
        await reached(run, "waiting")
        # The caller may park before the undo gets there.
        await eventually(lambda: log.list_runs(state="held"), timeout=20)
        (doubt,) = await log.list_doubts()
        await log.resolve(doubt.run_id, "undo:book:hotel", Applied(None), by="ann")
        assert await run.result(20) == BOTH_UNDONE


@pytest.mark.parametrize("by", ["log.run", "a worker", "a worker without the task"])
@pytest.mark.parametrize("leaves_by", ["going on", "a timeout"])
async def test_a_caller_that_leaves_once_does_not_overtake_the_undo(
    log: EffectLog, by: str, leaves_by: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def call() -> None:
        with pytest.raises(RunFailed, match="It is undone"):
            await trip.once("me")

    @durable_task(name="undo.hasty agent", retry=ONE_TRY)
    async def agent() -> None:
        if leaves_by == "a timeout":
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(0):
                    await call()
        else:
            calling = asyncio.ensure_future(call())
            await asyncio.sleep(0)
        await mail()
        if leaves_by == "going on":
            await calling

    monkeypatch.setattr("effectlog._core.runs.once._LONGEST_UNATTENDED", 0.05)
    trouble["car"] = RefusedError("sold out")
    if by == "log.run":
        await log.run(agent)
    else:
        async with log.worker(tasks=[agent, trip] if by == "a worker" else [agent]):
            await (await log.enqueue(agent)).result(20)
    assert done == [*BOTH_UNDONE, "mail"]


@effect(key="refund:{charge}")
def refund(charge: str, cents: int) -> None:
    request(f"refund {cents} of {charge}")


@effect(key="charge:{cents}", undo=refund)
def charge_card(cents: int) -> str:
    return f"ch_{cents}"


@durable_task(name="undo.blocking", on_failure="undo", retry=ONE_TRY)
def pays_and_fails(refunds_itself: int = 0) -> None:
    first = charge_card(100)
    if refunds_itself:
        refund(first, refunds_itself)
        charge_card(80)
    raise RefusedError


async def test_a_sync_undo_needs_no_thread_of_the_pool_that_its_callers_fill(log: EffectLog) -> None:
    @durable_task(name="undo.fills the pool", retry=ONE_TRY)
    async def fills() -> None:
        await asyncio.to_thread(pays_and_fails.once, "me")

    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    with pytest.raises(RunFailed, match="It is undone"):
        await log.run(fills)
    assert done == ["refund 100 of ch_100"]


async def test_what_the_body_has_undone_itself_is_not_undone_again(log: EffectLog) -> None:
    with pytest.raises(RunFailed) as raised:
        await log.run(pays_and_fails, 100)
    assert done == ["refund 100 of ch_100", "refund 80 of ch_80"]
    result = await (await undo_of(log, await log.get_run(raised.value.run_id))).result()
    assert (result["undone"], result["kept"]) == (["charge:80", "charge:100"], [])


async def test_what_the_body_has_undone_in_part_is_a_question(log: EffectLog) -> None:
    with pytest.raises(RunFailed, match="Its undo has begun"):
        await log.run(pays_and_fails, 30)
    assert done == ["refund 30 of ch_100", "refund 80 of ch_80"]
    (question,) = await log.list_questions()
    assert "the run itself made refund:ch_100, with other arguments" in question.text


async def test_a_clean_up_before_the_effect_completed_is_a_question(log: EffectLog) -> None:
    @durable_task(name="undo.cleans up", on_failure="undo", retry=Retry(max_attempts=2, delay=0))
    async def cleans_up() -> None:
        try:
            await book("hotel")
        except ConnectionRefusedError:
            del trouble["hotel"]
            await cancel_booking(Booking("HOTEL"), "hotel")
            raise
        raise RefusedError

    trouble["hotel"] = ConnectionRefusedError()
    await answer(
        log, "approve", await question_of(log, once := cleans_up.with_options(idempotency_key="trip"))
    )
    with pytest.raises(RunFailed, match="Its undo has begun"):
        await log.run(once)
    assert done == ["undo hotel", "hotel"]
    (question,) = await log.list_questions()
    assert "the run itself made cancel:HOTEL before this effect completed" in question.text


@pytest.mark.parametrize("storable", [True, False])
@allows("unstored-result")
async def test_a_result_that_fits_no_key_is_undone_and_one_that_is_missing_is_a_question(
    log: EffectLog, storable: bool
) -> None:
    @effect(key="odd", undo=refund)
    async def odd(cents: int) -> Any:
        return "x" * 600 if storable else object()

    @durable_task(name="undo.odd result", on_failure="undo", retry=ONE_TRY)
    async def oddly() -> None:
        await odd(1)
        raise RefusedError

    with pytest.raises(RunFailed) as raised:
        await log.run(oddly)
    assert (raised.value.undone, len(done)) == (storable, int(storable))
    questions = ["its result was not stored" in one.text for one in await log.list_questions()]
    assert questions == ([] if storable else [True])


async def test_an_undo_counts_towards_its_tasks_concurrency(log: EffectLog) -> None:
    begun, free = asyncio.Event(), asyncio.Event()

    @durable_task(name="undo.alone", concurrency=1, retry=ONE_TRY)
    async def alone(fails: bool) -> None:
        if fails:
            raise RefusedError
        begun.set()
        await free.wait()

    async with log.worker(tasks=[alone, plain_trip]):
        first = await log.enqueue(alone, True)
        await reached(first, "failed")
        await log.enqueue(alone, False)
        await begun.wait()
        child = await first.undo(by="ann")
        await (await log.enqueue(plain_trip)).result(20)  # The claim that takes it passes the older run over.
        assert (await child.record()).state == "pending"
        free.set()
        await child.result(20)


async def test_an_undo_does_not_wait_for_its_tasks_concurrency_key(log: EffectLog) -> None:
    begun, free = asyncio.Event(), asyncio.Event()

    @durable_task(name="undo.keyed", concurrency_key="{customer}", retry=ONE_TRY)
    async def keyed(customer: str, fails: bool) -> None:
        if fails:
            raise RefusedError
        begun.set()
        await free.wait()

    async with log.worker(tasks=[keyed]):
        first = await log.enqueue(keyed, "ann", True)
        await reached(first, "failed")
        second = await log.enqueue(keyed, "ann", False)
        await begun.wait()
        try:
            await (await first.undo(by="ann")).result(20)
            assert (await second.record()).state == "running"
        finally:
            free.set()


async def test_an_undo_is_requested_without_the_workers_codec(store: str) -> None:
    class Reversed(JsonCodec):
        def encode(self, value: Any) -> bytes:
            return super().encode(value)[::-1]

        def decode(self, data: bytes, *hint: Any) -> Any:
            return super().decode(data[::-1], *hint)

    trouble["car"] = RefusedError()
    async with EffectLog(store, codec=Reversed()) as log, EffectLog(store) as command_line:
        run = await failed(log, plain_trip)
        await (await command_line.get_run(run.id)).undo(by="ann")
        await failed(log, plain_trip)
    assert done == BOTH_UNDONE


async def test_nothing_is_undone_while_attempts_are_left_or_after_success(log: EffectLog) -> None:
    @durable_task(name="undo.second try", on_failure="undo", retry=Retry(delay=0))
    async def second_try() -> None:
        await book("flight")
        assert current_attempt().number > 1

    await log.run(second_try.with_options(idempotency_key="me"))
    with pytest.raises(ActionRefused, match="it is succeeded"):
        await (await log.find_run(second_try, "me")).undo(by="ann")
    assert done == ["flight"]
    assert len(await log.list_runs()) == 1


async def test_a_person_undoes_a_run_once_and_it_is_over(log: EffectLog) -> None:
    trouble["car"] = RefusedError("sold out")
    run = await failed(log, plain_trip)
    assert done == ["flight", "hotel"]
    children = await asyncio.gather(*(run.undo(by="ann") for _ in range(3)))
    assert len(set(children)) == 1
    assert sum(child.created for child in children) == 1
    with pytest.raises(ActionRefused, match="its undo has begun"):
        await run.retry(force=True)
    assert await log.retry_runs(task=plain_trip) == []
    async with log.worker():
        await children[0].result(20)
    assert done == BOTH_UNDONE
    assert [mark.by for mark in (await run.record()).marks] == ["ann"]
    with pytest.raises(ActionRefused, match="it is the undo of run"):
        await children[0].undo(by="ann")


async def test_of_a_retry_and_an_undo_only_one_wins(store: str) -> None:
    trouble["car"] = RefusedError("sold out")
    async with EffectLog(store) as log, EffectLog(store) as other:
        for number in range(5):
            with pytest.raises(RunFailed) as raised:
                await log.run(plain_trip.with_options(idempotency_key=str(number)))
            run, same = await log.get_run(raised.value.run_id), await other.get_run(raised.value.run_id)
            both = await asyncio.gather(run.undo(by="ann"), same.retry(), return_exceptions=True)
            assert sum(isinstance(one, ActionRefused) for one in both) == 1


@durable_task(name="undo.other")
async def other() -> None:
    await book("other")


async def test_what_has_no_undo_stays_and_is_named(log: EffectLog) -> None:
    @durable_task(name="undo.mixed", on_failure="undo", retry=ONE_TRY)
    async def mixed() -> None:
        await book("flight")
        await mail()
        await other.once("joined")
        await current_log().enqueue(other.with_options(idempotency_key="child"))
        raise RefusedError

    await other.once("joined")
    result = await (await undo_of(log, await failed(log, mixed))).result()
    runs = sorted([(await log.find_run(other, key)).id for key in ("joined", "child")])
    assert result == {"undone": ["book:flight"], "failed": [], "kept": ["mail"], "runs": runs}
    assert done == ["other", "flight", "mail", "undo flight"]


# --- The order ----------------------------------------------------------------------------------------------


async def test_of_concurrent_effects_the_last_completed_is_undone_first(log: EffectLog) -> None:
    mailed = asyncio.Event()

    @effect(key="slow", undo=cancel_booking)
    async def slow(what: str) -> Booking:
        await mailed.wait()
        return Booking(what.upper())

    async def quick() -> None:
        await book("quick")
        await mail()  # Its start commits the booking's end.
        mailed.set()

    @durable_task(name="undo.side by side", on_failure="undo", retry=ONE_TRY)
    async def side_by_side() -> None:
        await asyncio.gather(slow("slow"), quick())
        raise RefusedError

    await failed(log, side_by_side)
    assert done[-2:] == ["undo slow", "undo quick"]


@pytest.mark.parametrize("step", [0, -3600])
async def test_a_clock_that_stands_or_goes_back_keeps_the_order(tmp_path: Path, step: int) -> None:
    clock = MovableClock()

    @durable_task(name="undo.jumps", on_failure="undo", retry=ONE_TRY)
    async def jumps() -> None:
        for what in "zam":
            await book(what)
            clock.step_wall(step)
        raise RefusedError

    async with EffectLog(SqliteStore(tmp_path / "runs.db", clock=clock)) as log:
        await failed(log, jumps)
    assert done[3:] == ["undo m", "undo a", "undo z"]


# --- Doubts first -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("happened", [True, False])
async def test_even_a_resendable_doubt_holds_the_run_and_is_undone_if_it_happened(
    log: EffectLog, happened: bool
) -> None:
    @durable_task(name="undo.doubts", on_failure="undo", retry=ONE_TRY)
    async def doubts() -> None:
        await book("flight")
        await book("hotel")
        raise RefusedError

    trouble["hotel"] = ConnectionResetError() if happened else TimeoutError()
    async with log.worker():
        run = await log.enqueue(doubts)
        await reached(run, "held")
        with pytest.raises(ActionRefused, match="it is held"):
            await run.undo(by="ann")
        trouble["hotel"] = AssertionError("it is sent again, though no attempt is left")
        await log.resolve(
            run.id, "book:hotel", Applied({"code": "HOTEL"}) if happened else NotApplied(), by="ann"
        )
        await (await undo_of(log, run)).result(20)
    assert done == (BOTH_UNDONE if happened else ["flight", "undo flight"])


async def test_a_run_goes_on_if_one_of_its_doubts_was_applied(log: EffectLog) -> None:
    @durable_task(name="undo.two doubts", on_failure="undo", retry=ONE_TRY)
    async def two_doubts() -> None:
        with contextlib.suppress(TimeoutError):
            await mail()
        await book("hotel")

    trouble.update(mail=TimeoutError(), hotel=ConnectionResetError())
    with pytest.raises(RunHeld) as held:
        await two_doubts.once("me")
    trouble.clear()
    await log.resolve(held.value.run_id, "mail", NotApplied(), by="ann")
    await log.resolve(held.value.run_id, "book:hotel", Applied({"code": "HOTEL"}), by="ann")
    await two_doubts.once("me")
    assert done == ["hotel"]  # The task had gone on without its mail.


@pytest.mark.parametrize("happened", [True, False])
async def test_a_request_for_undo_names_the_doubts(log: EffectLog, happened: bool) -> None:
    trouble["hotel"] = ConnectionResetError() if happened else TimeoutError()
    run = await failed(log, plain_trip)
    with pytest.raises(ActionRefused, match=r"'book:hotel' is in doubt.*effectlog show"):
        await run.undo(by="ann")
    assert (await run.record()).marks == ()
    await log.resolve(run.id, "book:hotel", Applied(Booking("HOTEL")) if happened else NotApplied(), by="ann")
    await run.undo(by="ann")
    await failed(log, plain_trip)  # A script executes the undo that it finds.
    assert done == (BOTH_UNDONE if happened else ["flight", "undo flight"])


# --- Undos that go wrong ------------------------------------------------------------------------------------


async def test_an_undo_that_keeps_failing_is_a_dead_letter_whose_retry_goes_on(log: EffectLog) -> None:
    trouble.update({"car": RefusedError(), "undo hotel": ConnectionRefusedError()})
    run = await failed(log, trip)
    child = await undo_of(log, run)
    record = await child.record()
    assert (record.state, len(record.attempts), done) == ("failed", 3, ["flight", "hotel"])
    assert await log.purge(0) == 0  # A person may still retry the undo.
    with pytest.raises(RunFailed, match="Its undo has begun") as raised:
        await trip.once("me")
    assert not raised.value.undone


async def test_a_retry_of_the_undo_goes_on_where_it_stopped(log: EffectLog) -> None:
    trouble.update({"car": RefusedError(), "undo flight": ConnectionRefusedError()})
    child = await undo_of(log, await failed(log, trip))
    del trouble["undo flight"]
    await child.retry()
    await failed(log, trip)
    assert done == BOTH_UNDONE


async def test_a_final_failure_stops_the_undo_and_a_retry_continues_with_the_rest(log: EffectLog) -> None:
    trouble.update({"car": RefusedError(), "undo hotel": RefusedError("not refundable")})
    child = await undo_of(log, await failed(log, trip))
    with pytest.raises(RunFailed, match=r"'book:hotel' of run .* is not undone: .*not refundable"):
        await child.result()
    assert done == ["flight", "hotel"]
    await child.retry()
    await failed(log, trip)
    assert await child.result() == {
        "undone": ["book:flight"],
        "failed": ["book:hotel"],
        "kept": [],
        "runs": [],
    }


async def test_an_undo_in_doubt_follows_its_own_policy(log: EffectLog) -> None:
    trouble.update({"car": RefusedError(), "undo hotel": ConnectionResetError()})
    run = await failed(log, trip)
    child = await undo_of(log, run)
    assert (await child.record()).state == "held"
    assert await log.purge(0) == 0
    await log.resolve(child.id, "undo:book:hotel", Applied(None), by="ann")
    await failed(log, trip)
    assert done == BOTH_UNDONE
    assert await log.purge(0) == 2


async def test_an_undo_has_its_own_look_up_and_rate(log: EffectLog) -> None:
    desk = Destination("the agency's desk", rate=Rate(1, per=3600))

    async def find(what: str) -> Applied:
        return Applied(None)

    @effect(key="u:{what}", destination=desk, in_doubt=find)
    async def at_the_desk(what: str) -> None:
        request(f"undo {what}")

    @effect(key="b:{what}", undo=at_the_desk)
    async def online(what: str) -> None:
        request(what)

    @durable_task(name="undo.at the desk", on_failure="undo", retry=ONE_TRY)
    async def rated() -> None:
        await online("flight")
        await online("hotel")
        raise RefusedError

    trouble["undo hotel"] = ConnectionResetError()
    async with log.worker():
        record = await reached(await undo_of(log, await log.enqueue(rated)), "waiting")
    assert record.waiting.kind == "rate"  # Its look-up counts as a request too.
    assert done == ["flight", "hotel", "undo hotel"]


async def test_a_store_of_ones_own_needs_nothing_new() -> None:
    trouble["car"] = RefusedError()
    async with EffectLog(DictStore([Database()])) as log:
        await failed(log, trip)
    assert done == BOTH_UNDONE


@pytest.mark.parametrize("approves", [True, False])
async def test_effect_and_undo_each_ask_their_own_question(log: EffectLog, approves: bool) -> None:
    @effect(key="give back", approval="Refund {cents} cents of {charge}?")
    def give_back(charge: str, cents: int) -> None:
        assert threading.current_thread() is not threading.main_thread()
        request("refund")

    @effect(key="charge", approval="Charge {cents} cents?", undo=give_back)
    def charge(cents: int) -> str:
        request("charge")
        return "ch_1"

    @durable_task(name="undo.asks", on_failure="undo", retry=ONE_TRY)
    def asks() -> None:
        charge(500)
        raise RefusedError

    async with log.worker():
        run = await log.enqueue(asks)
        await asked(run)
        await log.approve(run.id, "charge", by="ann")
        child = await undo_of(log, run)
        (question,) = await asked(child)
        assert (question.text, done) == ('Refund "500" cents of "ch_1"?', ["charge"])
        await (log.approve if approves else log.reject)(child.id, "undo:charge", by="bob")
        record = await reached(child, "succeeded", "failed")
    assert done == (["charge", "refund"] if approves else ["charge"])
    assert approves or "its undo was not approved" in record.error.message


async def test_a_rejected_effect_is_not_undone_but_those_before_it_are(log: EffectLog) -> None:
    @effect(key="suite", approval="Book the suite?", undo=cancel_booking)
    async def suite(what: str) -> Booking:
        raise AssertionError

    @durable_task(name="undo.rejected", on_failure="undo")
    async def rejected() -> None:
        await book("flight")
        await suite("suite")

    async with log.worker():
        run = await log.enqueue(rejected)
        await asked(run)
        await log.reject(run.id, "suite", by="ann")
        await (await undo_of(log, run)).result(20)
    assert done == ["flight", "undo flight"]


# --- Cancel and undo ----------------------------------------------------------------------------------------


async def test_a_cancel_alone_undoes_nothing_and_with_undo_goes_on_from_there(log: EffectLog) -> None:
    async with log.worker():
        run = await log.enqueue(trip, True)
        await reached(run, "waiting")
        await run.cancel()
        assert await log.list_runs(parent_id=run.id) == []
        assert await run.cancel(undo=True, children=True) == "cancelled"
        await run.cancel(children=True)  # It spares the undo.
        await (await undo_of(log, run)).result(20)
    assert done[3:] == ["undo car", "undo hotel", "undo flight"]


async def test_cancel_and_undo_waits_for_the_end_of_the_attempt(log: EffectLog) -> None:
    begun, free = threading.Event(), threading.Event()

    @effect(key="slow", undo=cancel_booking)
    def slow(what: str) -> Booking:
        begun.set()
        free.wait(20)
        request(what)
        return Booking(what.upper())

    @durable_task(name="undo.under way")
    def under_way() -> None:
        slow("first")
        asyncio.run(book("second"))

    async with log.worker():
        run = await log.enqueue(under_way)
        await asyncio.to_thread(begun.wait, 20)
        cancelling = asyncio.ensure_future(run.cancel(undo=True, by="ann"))
        await eventually(
            lambda: log.run_service.summary(run.id), lambda summary: summary.row.cancel_requested
        )
        assert not cancelling.done()
        free.set()
        assert await cancelling == "cancelled"
        await (await undo_of(log, run)).result(20)
    assert done == ["first", "undo first"]


async def test_a_run_can_not_wait_for_its_own_end(log: EffectLog) -> None:
    @durable_task(name="undo.itself", retry=ONE_TRY)
    async def itself() -> None:
        await (await current_log().get_run(current_attempt().run_id)).cancel(undo=True)

    with pytest.raises(RunFailed, match="can't cancel and undo itself"):
        await log.run(itself)


@durable_task(name="undo.handler")
async def handler(run_id: str, error: str) -> None:
    pass


async def test_an_undo_needs_a_name_and_is_refused_while_a_handler_may_act(log: EffectLog) -> None:
    @durable_task(name="undo.handled", retry=ONE_TRY, on_dead=handler)
    async def handled() -> None:
        raise RefusedError

    run = await failed(log, handled)
    with pytest.raises(ActionRefused, match=r"undo.handler, which on_dead= created .* may yet act"):
        await run.undo(by="ann")
    with pytest.raises(ConfigurationError, match="undo needs by="):
        await run.undo(by=" ")


# --- What is stored -----------------------------------------------------------------------------------------


async def test_only_the_arguments_that_the_undo_names_are_stored(log: EffectLog) -> None:
    await log.run(trip.with_options(idempotency_key="me"))
    run = await log.find_run(trip, "me")
    stored = await log.run_service.stored(run.id)
    assert sorted(mark.value for mark in stored.marks) == [
        b'{"what":"%s"}' % what for what in (b"car", b"flight", b"hotel")
    ]
    assert (await run.record()).marks == ()


async def test_an_argument_that_can_not_be_stored_sends_nothing(tmp_path: Path) -> None:
    @durable_task(name="undo.too large", retry=ONE_TRY)
    async def too_large() -> None:
        @effect(key="large", undo=cancel_booking)
        async def large(what: str) -> None:
            request("large")

        await large("x" * 2000)

    async with EffectLog(tmp_path / "runs.db", max_value_bytes=1000) as log:
        with pytest.raises(RunFailed, match="was not sent, because the arguments for its undo"):
            await log.run(too_large)
    assert done == []
