"""Danger: something in a patient task gets more than four unanswered requests, or stops what is safe."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from contextlib import suppress
from functools import partial
from uuid import uuid4

import pytest
from support.moved_time import DAY, HOUR, MINUTE
from support.polling import eventually

from effectlog import Destination, NotApplied, Rate, Retry, SlowDown, durable_task, effect, operation_id
from effectlog.clients.failures import NOT_SENT
from effectlog.destinations import IDEMPOTENT, SMTP

on_sqlite = pytest.mark.parametrize("store", ["sqlite"], indirect=True)


class DeclinedError(Exception):
    pass


class World:
    """Destinations that raise the errors in their scripts. A script's last entry repeats."""

    def __init__(self, clock) -> None:
        self.clock, self.script, self.sent = clock, {}, defaultdict(list)

    def request(self, name: str) -> str:
        self.sent[name].append(self.clock.wall())
        script = self.script.get(name, [None])
        if (error := script.pop(0) if script[1:] else script[0]) is not None:
            raise error(f"request {len(self.sent[name])} to {name}")
        return name

    def effect(self, name: str, *script, is_async: bool = False, **options):
        async def send_async() -> str:
            return self.request(name)

        self.script[name] = [*script] or [None]
        declare = effect(
            key=name, name=f"{name} {uuid4()}", **{"in_doubt": "resend", "not_applied": NOT_SENT, **options}
        )
        return declare(send_async if is_async else lambda: self.request(name))

    @property
    def counts(self) -> Counter[str]:
        return Counter({name: len(times) for name, times in self.sent.items()})


@pytest.fixture
def world(clock) -> World:
    return World(clock)


def patient(function, **options):
    return durable_task(name="job", **{"retry": "patient", **options})(function)


async def ended(log, clock, task, seconds=2 * DAY):
    run = await log.enqueue(task)
    async with log.worker():
        await clock.work(log, seconds)
    return await run.record()


# --- The limit ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_async", [False, True], ids=["def", "async"])
@pytest.mark.parametrize("contract", [None, SMTP], ids=["no contract", "smtp"])
async def test_a_bug_after_sending_makes_four_requests_in_an_hour(log, clock, world, contract, is_async):
    send = world.effect("mail", KeyError, is_async=is_async, destination=contract)
    record = await ended(log, clock, patient(send))
    first, *later = world.sent["mail"]
    assert record.state == "held"
    assert "4 requests got no answer" in record.error.message
    for at, (earliest, latest) in zip(later, [(0, 15), (120, 160), (HOUR, HOUR + 340)], strict=True):
        assert earliest <= at - first <= latest


@on_sqlite
async def test_a_plain_retry_sends_a_copy_in_each_attempt_as_before(log, clock, world):
    send = world.effect("mail", KeyError)
    record = await ended(log, clock, patient(send, retry=Retry(max_attempts=7)))
    assert (record.state, world.counts) == ("failed", {"mail": 7})
    assert all(attempt.error.traceback for attempt in record.attempts)


@on_sqlite
@pytest.mark.parametrize("by", ["the effect's retry", "a loop", "the task's timeout"])
async def test_nothing_in_the_task_gets_past_the_limit(log, clock, world, by):
    own = Retry(max_attempts=9, delay=0) if by == "the effect's retry" else None

    @effect(key="mail", in_doubt="resend", retry=own)
    async def send() -> None:
        world.request("mail")
        if by == "the task's timeout":
            await asyncio.Event().wait()
        raise TimeoutError

    async def job() -> None:
        for _ in range(5 * (by == "a loop")):
            with suppress(TimeoutError):
                await send()
        await send()

    record = await ended(log, clock, patient(job, timeout=0.3 if by == "the task's timeout" else None))
    assert (record.state, world.counts) == ("held", {"mail": 4})
    assert world.sent["mail"][-1] - world.sent["mail"][0] >= HOUR


@on_sqlite
async def test_refusals_between_the_copies_use_none_up(log, clock, world):
    send = world.effect("mail", TimeoutError, *[ConnectionRefusedError] * 30, None)
    record = await ended(log, clock, patient(send))
    assert (record.state, world.counts) == ("succeeded", {"mail": 32})


async def test_two_workers_send_no_more_than_one(log, clock, world):
    send = world.effect("mail", TimeoutError)
    runs = await log.enqueue_many(patient(send), [()] * 3)
    async with clock.log() as other, log.worker(), other.worker():
        await clock.work(log, step=MINUTE)
    assert ([(await run.record()).state for run in runs], world.counts) == (["held"] * 3, {"mail": 12})


@pytest.mark.gate_runs("sqlite-*")
@pytest.mark.parametrize("jump", [-DAY, DAY], ids=["back", "forward"])
async def test_a_clock_that_jumps_adds_no_copy(log, clock, world, jump):
    send = world.effect("mail", TimeoutError)
    run = await log.enqueue(patient(send))
    async with log.worker():
        await clock.work(log, 30)
        before = len((await run.record()).attempts)
        clock.step_wall(jump)
        await eventually(run.record, lambda record: len(record.attempts) > before)
        await clock.work(log, 10 * MINUTE)
        assert jump > 0 or world.counts == {"mail": 3}
        await clock.work(log)
    assert ((await run.record()).state, world.counts) == ("held", {"mail": 4})


async def test_an_operators_retry_adds_no_copy_and_a_decision_allows_more(log, clock, world):
    send = world.effect("mail", TimeoutError)
    run = await log.enqueue(patient(send))
    async with log.worker():
        await clock.work(log, 10 * MINUTE)
        await run.cancel()
        await run.retry()
        await clock.work(log, 10 * MINUTE)
        assert world.counts == {"mail": 3}
        await clock.work(log)
        await run.cancel()
        await run.retry()
        await clock.work(log)
        assert ((await run.record()).state, world.counts) == ("held", {"mail": 4})
        await log.resolve(run.id, "mail", NotApplied(), by="ann")
        await clock.work(log, MINUTE)
        assert world.counts == {"mail": 6}
        world.script["mail"] = [None]
        await log.resolve(run.id, "mail", NotApplied(), by="ann")  # Between two copies.
        await clock.work(log)
    assert ((await run.record()).state, world.counts) == ("succeeded", {"mail": 7})


@on_sqlite
async def test_the_horizon_holds_the_run_without_a_warning(log, clock, world):
    @effect(key="charge", destination=Destination("bank", retention=2 * HOUR))
    def charge() -> None:
        operation_id()
        world.request("bank")

    world.script["bank"] = [TimeoutError]
    record = await ended(log, clock, patient(charge))
    assert (record.state, "forgotten the key" in record.error.message) == ("held", True)
    assert 1.7 * HOUR < world.sent["bank"][-1] - world.sent["bank"][0] < 1.8 * HOUR
    assert [one.outcome for one in record.attempts[3:]].count("waited") == 0, "no resend waits to settle"


@on_sqlite
async def test_a_resend_settles_in_real_time_while_the_stores_clock_stands_still(
    log, clock, world, monkeypatch
):
    put = world.effect("put", TimeoutError, None, destination=IDEMPOTENT.replace(settle=0.05))
    now = clock.wall()
    monkeypatch.setattr(clock, "wall", lambda: now)
    assert await log.run(patient(put, retry=Retry.patient(delay=0))) == "put"


# --- While a copy isn't due --------------------------------------------------------------------------------


@on_sqlite
async def test_the_task_gets_the_earlier_error_and_takes_its_next_step(log, clock, world):
    mail, ship = world.effect("mail", KeyError), world.effect("ship", *[ConnectionRefusedError] * 4, None)
    caught = []

    def job() -> None:
        try:
            mail()
        except KeyError as error:
            caught.append((error.args, "".join(getattr(error, "__notes__", ()))))
        ship()

    with pytest.warns(UserWarning, match="caught-doubt"):
        record = await ended(log, clock, patient(job))
    assert (record.state, world.counts) == ("succeeded", {"mail": 2, "ship": 5})
    assert world.sent["ship"][-1] - world.sent["ship"][0] < MINUTE
    args, notes = caught[-1]
    assert args == ("request 1 to mail",)
    assert "the next copy of effect 'mail' is due at " in notes
    assert "in request\n" in notes, "the original traceback"


@on_sqlite
@pytest.mark.parametrize("first", [TimeoutError, None], ids=["a timeout", "cut off"])
async def test_a_withheld_copy_never_looks_like_a_refusal(log, clock, world, first):
    """The record's latest error is a refusal, and the first request may have no error of its own."""
    other, world.script["bank"] = world.effect("other bank"), [first]

    @effect(key="bank", in_doubt="resend")
    async def bank() -> None:
        if not world.sent:
            world.request("bank")
            await asyncio.Event().wait()
        raise ConnectionRefusedError

    async def job() -> None:
        try:
            await bank()
        except ConnectionRefusedError:
            other()

    record = await ended(log, clock, patient(job, timeout=0.3))
    assert (record.state, world.counts) == ("held", {"bank": 1})


@on_sqlite
async def test_requests_that_were_cut_off_give_the_task_no_error_to_fall_back_on(log, clock, world):
    other = world.effect("other bank")

    @effect(key="bank", in_doubt="resend")
    async def bank() -> None:
        world.request("bank")
        if world.counts["bank"] < 3:
            await asyncio.Event().wait()

    async def job() -> None:
        try:
            await bank()
        except OSError:
            other()

    record = await ended(log, clock, patient(job, timeout=0.3))
    assert (record.state, world.counts) == ("succeeded", {"bank": 3})


@on_sqlite
async def test_a_concurrent_call_is_not_taken_for_another_way(log, clock, world):
    mail = world.effect("mail", TimeoutError, TimeoutError, None, is_async=True)
    ship = world.effect("ship", *[ConnectionRefusedError] * 5, None, is_async=True)

    async def job() -> None:
        for outcome in await asyncio.gather(mail(), ship(), return_exceptions=True):
            if isinstance(outcome, Exception):
                raise outcome

    record = await ended(log, clock, patient(job))
    assert (record.state, world.counts) == ("succeeded", {"mail": 3, "ship": 6})


# --- The task's own errors ---------------------------------------------------------------------------------


@on_sqlite
@pytest.mark.slow
async def test_a_bug_in_the_task_is_retried_for_a_day_and_then_handled_once(log, clock, world):
    send, dead = world.effect("mail"), []
    alert = durable_task(name="alert")(lambda run_id, error: dead.append(error))
    record = await ended(log, clock, patient(lambda: {}[send()], on_dead=alert))
    assert (record.state, len(record.attempts), world.counts) == ("failed", 300, {"mail": 1})
    assert 24 * HOUR < (record.finished_at - record.created_at).total_seconds() < 27 * HOUR
    assert dead == ["KeyError: 'mail'"]


@on_sqlite
@pytest.mark.parametrize("declared", ["final", "give_up_on"])
async def test_a_deliberate_error_fails_the_run_at_once(log, clock, world, declared):
    charge = world.effect("charge", DeclinedError, final=DeclinedError if declared == "final" else ())
    retry = Retry.patient(give_up_on=DeclinedError if declared == "give_up_on" else ())
    record = await ended(log, clock, patient(charge, retry=retry))
    assert (record.state, len(record.attempts)) == ("failed", 1)


# --- Inner tasks, undo, subscribers and schedules ----------------------------------------------------------

INNER = {"caller": {"retry": "caller"}, "ignore": {"ignore": "card"}, "patient": {"retry": "patient"}}


def calling(send, options, depth=1, **own):
    inner = durable_task(name="inner", key="inner", **options)(lambda card="": send())
    middle = durable_task(name="middle", key="middle", retry="caller")(lambda: inner.once("inner"))
    return patient(lambda: middle() if depth == 2 else inner.once("inner"), **own)


@pytest.mark.gate_runs("sqlite-*", "postgres-caller-1")
@pytest.mark.parametrize("depth", [1, 2])
@pytest.mark.parametrize("kind", INNER)
async def test_an_inner_task_outlasts_an_outage(log, clock, world, kind, depth):
    send = world.effect("mail", *[ConnectionRefusedError] * 8, None)
    record = await ended(log, clock, calling(send, INNER[kind], depth))
    assert (record.state, world.counts) == ("succeeded", {"mail": 9})


@pytest.mark.gate_runs("sqlite-*-1")
@pytest.mark.parametrize("depth", [1, 2])
@pytest.mark.parametrize("kind", ["caller", "ignore"])
async def test_an_inner_task_has_its_callers_limit(log, clock, world, kind, depth):
    await ended(log, clock, calling(world.effect("mail", TimeoutError), INNER[kind], depth), 1.2 * HOUR)
    assert ([run.task for run in await log.list_runs(state="held")], world.counts) == (["inner"], {"mail": 4})


@on_sqlite
@pytest.mark.parametrize("kind", ["caller", "ignore"])
async def test_an_inner_task_with_a_look_up_outlasts_an_outage(log, clock, world, kind):
    contract = Destination("bank", on_repeat="ignores", settle=0)
    send = world.effect(
        "bank", *[TimeoutError] * 5, None, in_doubt=partial(NotApplied, False), destination=contract
    )
    record = await ended(log, clock, calling(send, INNER[kind]))
    assert (record.state, world.counts) == ("succeeded", {"bank": 6})


@on_sqlite
@pytest.mark.parametrize("retry", ["caller", "patient"])
async def test_the_inner_tasks_of_a_batch_are_tried_again(log, clock, world, retry):
    sends = [world.effect("first", ConnectionRefusedError, None), world.effect("second")]
    inner = durable_task(name="inner", key="inner:{number}", retry=retry)(lambda number: sends[number]())

    def batch() -> None:
        errors = []
        for number in range(2):
            try:
                inner(number)
            except ConnectionRefusedError as error:
                errors.append(error)
        if errors:
            raise ExceptionGroup("some have failed", errors)

    assert (await ended(log, clock, patient(batch))).state == "succeeded"


@on_sqlite
async def test_an_inner_run_keeps_the_limit_when_a_worker_resumes_it_alone(log, clock, world):
    await ended(log, clock, calling(world.effect("mail", TimeoutError), INNER["caller"], 2), 10 * MINUTE)
    async with log.worker():
        for _ in range(3):
            assert await log.retry_runs(task="inner", state="failed")
            await clock.work(log, 0)
    assert world.counts == {"mail": 3}


@on_sqlite
@pytest.mark.parametrize("kind", ["caller", "ignore"])
@pytest.mark.parametrize("declared", ["final", "give_up_on"])
async def test_an_inner_tasks_deliberate_error_is_not_retried(log, clock, world, kind, declared):
    send = world.effect("charge", DeclinedError, final=DeclinedError if declared == "final" else ())
    retry = Retry.patient(give_up_on=DeclinedError if declared == "give_up_on" else ())
    record = await ended(log, clock, calling(send, INNER[kind], retry=retry))
    assert (record.state, len(record.attempts), world.counts) == ("failed", 1, {"charge": 1})


@on_sqlite
@pytest.mark.parametrize(
    ("inner", "outer", "requests"), [({}, "patient", 3), (INNER["caller"], Retry(max_attempts=9), 1)]
)
async def test_other_inner_failures_stay_final(log, clock, world, inner, outer, requests):
    send = world.effect("mail", ConnectionRefusedError)
    record = await ended(log, clock, calling(send, inner, retry=outer))
    assert (record.state, world.counts) == ("failed", {"mail": requests})


@on_sqlite
@pytest.mark.parametrize(
    ("script", "state", "requests"),
    [([*[ConnectionRefusedError] * 15, None], "succeeded", 16), ([TimeoutError], "held", 4)],
)
async def test_the_undo_is_patient_too(log, clock, world, script, state, requests):
    charge = world.effect("book", undo=world.effect("give back", *script))
    ship = world.effect("ship", DeclinedError, final=DeclinedError)
    record = await ended(log, clock, patient(lambda: (charge(), ship()), on_failure="undo"))
    (undo,) = await log.list_runs(parent_id=record.id)
    assert (undo.state, world.counts) == (state, {"book": 1, "ship": 1, "give back": requests})


@on_sqlite
async def test_a_subscriber_outlasts_an_outage(log, clock, world):
    send = world.effect("mail", *[ConnectionRefusedError] * 12, None)
    _task = patient(lambda order: send(), on="patient.placed")
    async with log.worker():
        (run,) = await log.emit("patient.placed", "A-1")
        await clock.work(log)
    assert ((await run.record()).state, world.counts) == ("succeeded", {"mail": 13})


@on_sqlite
async def test_a_schedule_that_skips_has_one_run_through_an_outage(log, clock, world):
    send = world.effect("mail", *[ConnectionRefusedError] * 12, None)
    _task = patient(lambda tick: send(), every="*/5 * * * *", overlap="skip")
    async with log.worker():
        clock.advance(5 * MINUTE)
        await eventually(log.list_runs)
        await clock.work(log, 15 * MINUTE)
        (run,) = await log.list_runs()
        await log.pause("job")
        await clock.work(log)
    assert ((await (await log.get_run(run.id)).record()).state, world.counts) == ("succeeded", {"mail": 13})


# --- IDEMPOTENT --------------------------------------------------------------------------------------------


@on_sqlite
@pytest.mark.parametrize("contract", [IDEMPOTENT, IDEMPOTENT.replace(name="crm", rate=Rate(1000, per=1))])
async def test_an_idempotent_effect_is_resent_without_a_key_or_a_warning(log, clock, world, contract):
    put = world.effect("put", *[TimeoutError] * 9, None, in_doubt=None, destination=contract)
    read = world.effect("read", in_doubt=None, destination=contract)
    outer = effect(key="outer", in_doubt="resend")(lambda: read() * 2)
    record = await ended(log, clock, patient(lambda: (put(), outer())))
    assert (record.state, world.counts) == ("succeeded", {"put": 10, "read": 1})


@on_sqlite
@pytest.mark.parametrize(("name", "paused"), [(None, []), ("crm", ["crm"])])
async def test_a_retry_after_pauses_only_an_idempotent_contract_with_a_name(log, clock, world, name, paused):
    contract = IDEMPOTENT.replace(name=name) if name else IDEMPOTENT
    put = world.effect("put", lambda _: SlowDown(retry_after=HOUR), destination=contract)
    record = await ended(log, clock, patient(put), 0)
    assert record.due_at.timestamp() - clock.wall() > 0.9 * HOUR
    assert [limit.name for limit in await log.list_limits() if limit.paused_until] == paused
