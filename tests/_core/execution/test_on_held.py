"""Danger: a run is held and nobody hears of it, or finance gets a mail for every look that a worker takes."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass, replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from support.forked import outcome
from support.on_each_store import asked, log, reached, store
from support.platforms import KILLED
from support.polling import eventually

from effectlog import (
    Applied,
    ConfigurationError,
    EffectLog,
    NotApplied,
    Retry,
    Run,
    RunFailed,
    RunHeld,
    RunRecord,
    RunState,
    Unknown,
    durable_task,
    effect,
)
from effectlog._core.runs.situations import step_of
from effectlog.codec import JsonCodec
from effectlog.errors import CodecUnavailable
from effectlog.testing.crash_points import Boundary, kill_this_process, stopping
from effectlog.testing.crash_rounds import File, Place

__all__ = ["log", "store"]

pytestmark = pytest.mark.filterwarnings("ignore::effectlog.EffectLogWarning")
on_sqlite = pytest.mark.parametrize("store", ["sqlite"], indirect=True)

told: list[tuple[str, str]] = []
AT_ONCE, ONCE = Retry(delay=0), Retry(max_attempts=1)
PRIVATE = "ann@example.com"


@pytest.fixture(autouse=True)
def _nothing_yet() -> None:
    told.clear()


@effect(key="mail", in_doubt="resend")
async def mail(run_id: str, reason: str) -> None:
    told.append((run_id, reason))


@durable_task(name="held.tell")
async def tell(run_id: str, reason: str) -> None:
    await mail(run_id, reason)


async def notices(log: EffectLog, run_id: str) -> list[RunRecord]:
    return (await log.list_runs(parent_id=run_id, task="held.tell"))[::-1]


async def reasons(log: EffectLog, run_id: str) -> list[str]:
    return [one.args["reason"] for one in await notices(log, run_id)]


async def held_after(run: Run[Any], attempts: int) -> RunRecord:
    return await eventually(
        run.record, lambda now: now.state is RunState.HELD and len(now.attempts) >= attempts, timeout=30
    )


@effect(key="lose:{payee}", name="held.lose", in_doubt="hold")
async def lose(payee: str) -> None:
    raise TimeoutError(f"no answer about {payee}")


@effect(key="pay:{payee}", name="held.pay", approval="Pay {payee}?")
async def pay(payee: str) -> None: ...


@durable_task(name="held.doubts", on_held=tell, retry=AT_ONCE)
async def doubts(payee: str) -> None:
    await lose(payee)


@durable_task(name="held.asks", on_held="held.tell")
async def asks(*payees: str) -> None:
    for payee in payees:
        await pay(payee)


IN_DOUBT = "effect held.lose raised TimeoutError and is in doubt"
ASKED = "effect held.pay waits for an approval"
OTHER_WAY = "a retry would take another way, and waits for an approval"

# --- Once for each hold --------------------------------------------------------------------------


@pytest.mark.parametrize(("task", "reason"), [(doubts, IN_DOUBT), (asks, ASKED)], ids=["doubt", "approval"])
async def test_the_handler_gets_the_run_and_a_reason_without_values(
    log: EffectLog, task: Any, reason: str
) -> None:
    async with log.worker(tasks=[task, tell]):
        run = await log.enqueue(task, PRIVATE)
        await eventually(lambda: told, timeout=30)
    assert told == [(run.id, reason)]
    assert (await run.record()).state is RunState.HELD


async def test_a_resend_that_is_lost_again_is_another_hold(log: EffectLog) -> None:
    async with log.worker(tasks=[doubts]):
        run = await log.enqueue(doubts, "A")
        await held_after(run, 1)
        await log.resolve(run.id, "lose:A", NotApplied(), by="ann")
        await held_after(run, 2)
        await log.resolve(run.id, "lose:A", Applied(None), by="ann")
        await run.result(30)
    assert await reasons(log, run.id) == [IN_DOUBT] * 2


async def test_each_approval_is_a_hold(log: EffectLog) -> None:
    async with log.worker(tasks=[asks]):
        run = await log.enqueue(asks, "A", "B")
        for number, payee in enumerate("AB", 1):
            await held_after(run, number)
            await log.approve(run.id, f"pay:{payee}", by="ann")
        await run.result(30)
    assert await reasons(log, run.id) == [ASKED] * 2


@pytest.mark.parametrize("task", [doubts, asks], ids=["doubt", "approval"])
async def test_a_hold_after_a_cancel_and_a_retry_is_a_new_one(log: EffectLog, task: Any) -> None:
    async with log.worker(tasks=[task]):
        run = await log.enqueue(task, "A")
        await held_after(run, 1)
        await run.cancel(children=True)
        await run.retry()
        await held_after(run, 2)
    assert [one.state for one in await notices(log, run.id)] == [RunState.PENDING] * 2


looks: list[None] = []


async def search() -> Applied | Unknown:
    looks.append(None)
    return Applied(None) if len(looks) > 2 else Unknown(retry_after=1.5)


@effect(key="searched", in_doubt=search)
async def searched() -> None:
    raise TimeoutError


@durable_task(name="held.beside", on_held=tell, retry=AT_ONCE)
async def beside(reason: str) -> None:
    await asyncio.gather(searched(), lose("A") if reason == IN_DOUBT else pay("A"))


@pytest.mark.slow
@on_sqlite
@pytest.mark.parametrize("reason", [IN_DOUBT, ASKED], ids=["doubt", "approval"])
async def test_a_held_run_that_wakes_for_a_look_up_stays_in_the_same_hold(
    log: EffectLog, reason: str
) -> None:
    looks.clear()
    async with log.worker(tasks=[beside]):
        run = await log.enqueue(beside, reason)
        await eventually(lambda: len(looks) > 2, timeout=40)
        record = await reached(run, "held")
    assert [one.outcome for one in record.attempts].count("held") > 1
    assert await reasons(log, run.id) == [reason]


@effect(key="item:{name}", not_applied=ConnectionRefusedError)
async def item(name: str) -> None:
    if name == "down":
        raise ConnectionRefusedError


@durable_task(name="held.loop", on_held=tell, retry=Retry(delay=0, max_attempts=20))
async def loop() -> None:
    failed = []
    for name in ("down", "up"):
        try:
            await item(name)
        except ConnectionRefusedError:
            failed.append(name)
    raise RuntimeError(failed)


async def test_a_held_run_that_tries_again_by_itself_stays_in_the_same_hold(
    log: EffectLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("effectlog._core.effects.determinism.resends._FIRST_PAUSE", 0.01)
    async with log.worker(tasks=[loop]):
        run = await log.enqueue(loop)
        await eventually(
            run.record, lambda now: [one.outcome for one in now.attempts].count("held") > 2, timeout=30
        )
    assert await reasons(log, run.id) == [OTHER_WAY]


@durable_task(name="held.swallows", on_held=tell, retry=ONCE)
async def swallows(fails: bool) -> None:
    with contextlib.suppress(TimeoutError):
        await lose("A")
    if fails:
        raise ValueError


@on_sqlite
@pytest.mark.parametrize("fails", [False, True])
async def test_a_hold_in_the_place_of_an_end_is_told(log: EffectLog, fails: bool) -> None:
    with pytest.raises(RunHeld) as held:
        await log.run(swallows, fails)
    assert await reasons(log, held.value.run_id) == [IN_DOUBT]


@effect(key="flaky", in_doubt="resend")
async def flaky() -> None:
    if len(looks) < 1:
        looks.append(None)
        raise TimeoutError


@durable_task(name="held.recovers", on_held=tell, retry=AT_ONCE)
async def recovers() -> None:
    await flaky()


@on_sqlite
async def test_a_doubt_that_a_resend_settles_is_no_hold(log: EffectLog) -> None:
    looks.clear()
    await log.run(recovers)
    assert [run.task for run in await log.list_runs()] == ["held.recovers"]


@durable_task(name="held.called", key="{payee}", retry="caller", on_held=tell)
def called(payee: str) -> None:
    lose_blocking(payee)


@effect(key="lose", name="held.lose blocking", in_doubt="hold")
def lose_blocking(payee: str) -> None:
    raise TimeoutError


def test_repeated_calls_of_a_held_run_enqueue_nothing_more(store: str) -> None:
    with EffectLog(store) as log:
        for _ in range(3):
            with pytest.raises(RunHeld):
                called("A")
        assert [run.task for run in log.sync.list_runs()] == ["held.tell", "held.called"]


# --- Undos ---------------------------------------------------------------------------------------


@effect(key="refund", name="held.refund", in_doubt="hold")
async def refund(_: None) -> None:
    raise TimeoutError


@effect(key="charge", undo=refund)
async def charge() -> None: ...


@effect(key="ship", name="held.ship", in_doubt="resend")
async def ship() -> None:
    raise TimeoutError


@durable_task(name="held.order", on_held=tell, on_failure="undo", retry=ONCE)
async def order() -> None:
    await charge()
    await ship()


async def test_a_doubt_that_delays_an_undo_is_told_and_so_is_the_undos_own(log: EffectLog) -> None:
    async with log.worker(tasks=[order, tell]):
        run = await log.enqueue(order)
        await eventually(lambda: told, timeout=30)
        await log.resolve(run.id, "ship", NotApplied(), by="ann")
        await eventually(lambda: told[1:], timeout=30)
        undo = await run.undo(by="ann")
        await log.resolve(undo.id, "undo:charge", Applied(None), by="ann")
        assert (await undo.result(30))["runs"] == []
    assert [(run_id, reason.split()[1]) for run_id, reason in told] == [
        (run.id, "held.ship"),
        (undo.id, "held.refund"),
    ]


# --- The handler is no part of the run's work ----------------------------------------------------


@durable_task(name="held.broken", retry=ONCE)
async def broken(run_id: str, reason: str) -> None:
    raise ConnectionError("the mail server is down")


@durable_task(name="held.unheard", on_held=broken)
async def unheard() -> str:
    await pay("A")
    return "paid"


async def test_a_failing_handler_leaves_the_hold_as_it_is(log: EffectLog) -> None:
    async with log.worker(tasks=[unheard, broken]):
        run = await log.enqueue(unheard)
        await asked(run)
        before = await run.record()
        await eventually(lambda: log.list_runs(task="held.broken", state="failed"), timeout=30)
        assert await run.record() == before
        await log.approve(run.id, "pay:A", by="ann")
        assert await run.result(30) == "paid"


@durable_task(name="held.inner", key="inner", on_held=tell, retry=ONCE)
async def inner() -> None:
    await pay("A")


@durable_task(name="held.outer", retry=AT_ONCE)
async def outer() -> None:
    if not looks:  # Only the first attempt that gets on comes this way.
        with contextlib.suppress(RunFailed):
            await inner()
        looks.append(None)
        raise ValueError
    await item("up")


@on_sqlite
async def test_a_rejected_run_has_applied_nothing_although_its_handler_has(log: EffectLog) -> None:
    looks.clear()
    async with log.worker(tasks=[outer, inner, tell]):
        run = await log.enqueue(outer)
        ((held, _),) = await eventually(lambda: told, timeout=30)
        await log.reject(held, "pay:A", by="ann")
        await run.result(30)
    assert "handles" not in (await step_of(log.run_service, held)).words
    undo = await (await log.get_run(held)).undo(by="ann")
    assert undo.created


@on_sqlite
async def test_a_purge_keeps_no_key_of_a_handler(log: EffectLog) -> None:
    async with log.worker(tasks=[asks, tell]):
        run = await log.enqueue(asks, "A")
        await asked(run)
        (notice,) = await notices(log, run.id)
        await (await log.get_run(notice.id)).result(30)
        await log.approve(run.id, "pay:A", by="ann")
        await run.result(30)
    await log.purge(timedelta(0))
    reads = log.run_service.engine.reads
    assert await log.list_runs() == []
    assert not await log.run_service.engine.read(reads.find_kept_keys("key", [notice.idempotency_key]))


@on_sqlite
async def test_an_erase_takes_the_handlers_run_too(log: EffectLog) -> None:
    async with log.worker(tasks=[asks, tell]):
        run = await log.enqueue(asks, "A")
        await eventually(lambda: log.list_runs(task="held.tell", state="succeeded"), timeout=30)
        await log.approve(run.id, "pay:A", by="ann")
        await run.result(30)
    await log.erase(run_ids=[run.id])
    assert await log.list_runs() == []


class OutAtFirst(JsonCodec):
    """Its key service is down when the first reason is to be stored."""

    outages = 1

    def encode(self, value: Any) -> bytes:
        if isinstance(value, dict) and "reason" in value and self.outages:
            self.outages -= 1
            raise CodecUnavailable("the key service is down")
        return super().encode(value)


@pytest.mark.slow
async def test_no_run_is_held_unnoticed_while_the_codec_is_out(tmp_path: Path) -> None:
    async with EffectLog(tmp_path / "runs.db", codec=OutAtFirst()) as log, log.worker(tasks=[asks]):
        run = await log.enqueue(asks, "A")
        record = await reached(run, "held")
        assert [one.outcome for one in record.attempts] == ["released", "held"]
        assert await reasons(log, run.id) == [ASKED]


def test_a_handler_with_other_parameters_is_refused() -> None:
    @durable_task(name="held.mourn")
    async def mourn(run_id: str, error: str) -> None: ...

    async def task() -> None: ...

    with pytest.raises(ConfigurationError, match=r"on_held=held.mourn is called with \(run_id: str, reason"):
        durable_task(name="held.refused", on_held=mourn)(task)
    with pytest.raises(ConfigurationError, match="on_held= must name a durable task, not function"):
        durable_task(name="held.refused", on_held=task)(task)


# --- Kills ---------------------------------------------------------------------------------------
# The destination is a file, so that it outlives a killed process.


def seen(ledger: str) -> list[str]:
    return Path(ledger).read_text(encoding="utf-8").splitlines()


def write(ledger: str, line: str) -> None:
    with Path(ledger).open("a", encoding="utf-8") as file:
        file.write(f"{line}\n")


@effect(key="{what}", in_doubt="hold", approval="Send?", approval_if=lambda what, **_: what == "approval")
async def send(ledger: str, what: str) -> None:
    write(ledger, what)
    if what == "doubt":
        raise ConnectionResetError


@durable_task(name="held.killed", on_held=tell, retry=AT_ONCE)
async def killed(ledger: str, cause: str) -> None:
    if cause != "another way":
        await send(ledger, cause)
    elif "chosen" not in seen(ledger):
        await send(ledger, "first way")
        write(ledger, "chosen")
        raise ValueError
    else:
        await send(ledger, "second way")


@durable_task(name="held.fragile", on_held=tell, retry=Retry(max_crashes=1))
async def fragile(ledger: str, _cause: str) -> None:
    await send(ledger, "first way")


def opened(store: Any) -> EffectLog:
    log = EffectLog(store, check_store=False)
    log._runtime = replace(log._runtime, longest_settle=0.0, patience=0.02)  # No request is in transit.
    return log


@dataclass(frozen=True)
class Round:
    place: Place
    ledger: str
    cause: str

    async def execute(self, store: Any) -> str:
        """Go on until the run has succeeded. A person decides each hold, and must have been told of it."""
        task = (fragile if self.cause == "crash" else killed).with_options(idempotency_key=self.ledger)
        async with asyncio.timeout(30), opened(store) as log:
            while True:
                try:
                    await log.run(task, self.ledger, self.cause)
                except RunHeld as held:
                    await self.decide(log, held.run_id, *held.effect_keys, in_doubt=bool(held.in_doubt))
                else:
                    (run,) = await log.list_runs(idempotency_key=self.ledger)
                    assert len(await notices(log, run.id)) == seen(self.ledger).count("decided")
                    return run.id

    async def decide(self, log: EffectLog, run_id: str, key: str, *, in_doubt: bool) -> None:
        write(self.ledger, "decided")
        assert len(await notices(log, run_id)) == seen(self.ledger).count("decided")
        if in_doubt:
            await log.resolve(
                run_id, key, Applied(None) if key in seen(self.ledger) else NotApplied(), by="ann"
            )
        else:
            await log.approve(run_id, key, by="ann")

    async def kill(self, boundary: Boundary) -> None:
        code, _ = await asyncio.to_thread(outcome, self.execute_until_killed, boundary)
        assert code == KILLED, boundary

    def execute_until_killed(self, boundary: Boundary) -> None:
        asyncio.run(self.execute(stopping(self.place.store(), boundary, kill_this_process)))


def new_round(store: str, ledger: Path, cause: str) -> Round:
    from effectlog.testing.crash_schemas import Schema

    ledger.touch()
    return Round(
        Schema(store, "effectlog") if store.startswith("postgres") else File(store), str(ledger), cause
    )


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("cause", ["doubt", "approval", "another way"])
async def test_each_hold_is_told_once_after_a_kill_at_each_point(
    store: str, tmp_path: Path, cause: str
) -> None:
    first = new_round(store, tmp_path / "ledger", cause)
    rounds = {await first.execute(watched := stopping(first.place.store())): first}
    assert Boundary("after", "end", ordinal=1) in watched.boundaries.passed
    for number, boundary in enumerate(watched.boundaries.passed):
        one = new_round(store, tmp_path / f"ledger-{number}", cause)
        await one.kill(boundary)
        rounds[await one.execute(one.place.store())] = one
    holds = {run_id: seen(one.ledger).count("decided") for run_id, one in rounds.items()}
    assert min(holds.values()) >= 1
    async with opened(first.place.store()) as log, log.worker(tasks=[tell]):
        await eventually(lambda: len(told) >= sum(holds.values()), timeout=30)
    assert {run_id: [one for one, _ in told].count(run_id) for run_id in holds} == holds
    for one in rounds.values():
        sent = [line for line in seen(one.ledger) if line != "decided"]
        assert sent == (["first way", "chosen", "second way"] if cause == "another way" else [cause])


@pytest.mark.slow
async def test_the_takeover_that_holds_a_run_at_its_crash_limit_tells(store: str, tmp_path: Path) -> None:
    one = new_round(store, tmp_path / "ledger", "crash")
    await one.kill(Boundary("before", "completed", "first way"))
    run_id = await one.execute(one.place.store())
    async with opened(one.place.store()) as log:
        record = await (await log.get_run(run_id)).record()
        assert [attempt.outcome for attempt in record.attempts] == ["expired", "succeeded"]
        (reason,) = await reasons(log, run_id)
    assert reason.endswith("send was interrupted and is in doubt")
