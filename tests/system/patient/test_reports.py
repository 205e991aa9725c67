"""Danger: a run fails for hours and no report shows it, or a day of failures buries the reports."""

from __future__ import annotations

import logging
import re
import shlex
from itertools import count

import pytest
from support.moved_time import DAY, HOUR, MINUTE
from support.on_call import page, terminal
from support.polling import reported
from support.telemetry_fixtures import seen

from effectlog import NotApplied, Retry, SlowDown, durable_task, effect, sleep
from effectlog._base.model import OUTBOX
from effectlog._core.telemetry import meters
from effectlog.clients.failures import NOT_SENT
from effectlog.destinations import IDEMPOTENT

__all__ = ["seen", "terminal"]
on_sqlite = pytest.mark.parametrize("store", ["sqlite"], indirect=True)


async def failing(log) -> dict[str, int]:
    engine = log.run_service.engine
    return {task: one.runs for task, one in (await engine.read(engine.reads.count_failing())).items()}


def task_of(provider, name="job", retry="patient", **options):
    @effect(key="mail", name=name, **{"in_doubt": "resend", "not_applied": NOT_SENT, **options})
    def send() -> int:
        return provider.call("POST", "mail")

    return durable_task(name=name, retry=retry)(send)


# --- A run that keeps failing ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "retry", "status"),
    [("job", "patient", 1), ("job", Retry(max_attempts=250), 0), (OUTBOX, "patient", 0)],
    ids=["patient", "plain", "outbox"],
)
async def test_it_is_reported_after_15_minutes_and_until_it_ends(
    log, clock, provider, terminal, seen, monkeypatch, name, retry, status
):
    async def reports() -> tuple[int, bool, bool, float]:
        doctor = terminal.inside("doctor")
        gauge = seen.total("effectlog.runs.failing", task=name)
        return doctor.code, "been failing" in doctor.out, "failing" in await page(log), gauge

    monkeypatch.setattr(meters, "_FRESH", 0.0)
    monkeypatch.setattr("effectlog._core.telemetry.open_stores._MAX_CACHE_AGE", 0.0)
    provider.go_down("refused", 20 * MINUTE)
    run = await log.enqueue(task_of(provider, name, retry))
    async with log.worker():
        await reported(log)
        await clock.work(log, 14 * MINUTE)
        assert await reports() == (0, False, False, 0)
        await clock.work(log, 1.5 * MINUTE)
        assert await reports() == (status, True, True, 1)
        assert terminal.inside("doctor", "--json").json["failing"] == {name: 1}
        assert f'href="/runs/{run.id}"' in await page(log)
        (advice,) = re.findall(r"'effectlog (show [^']*)'", terminal.inside("doctor").out)
        assert "ConnectionRefusedError" in terminal.inside(*shlex.split(advice)).out
        await clock.work(log)
        assert await reports() == (0, False, False, 0)
    assert provider.applied == {"mail": 1}


async def test_a_look_up_that_keeps_failing_is_reported(log, clock, provider):
    provider.go_down("503", HOUR)
    await log.enqueue(task_of(provider, in_doubt=lambda: provider.call("GET", "mail")))
    async with log.worker():
        await clock.work(log, 14 * MINUTE)
        assert await failing(log) == {}
        await clock.work(log, 10 * MINUTE)
        assert (len(await log.list_runs(state="waiting")), await failing(log)) == (1, {"job": 1})


async def test_an_outage_whose_retry_after_uses_up_no_try_is_reported(log, clock):
    @durable_task(name="job", retry="patient")
    @effect(key="put", destination=IDEMPOTENT.replace(name="crm"))
    def put() -> None:
        raise SlowDown(retry_after=20 * MINUTE)

    run = await log.enqueue(put)
    async with log.worker():
        await clock.work(log, 16 * MINUTE)
    assert ([one.outcome for one in (await run.record()).attempts], await failing(log)) == (
        ["released"],
        {"job": 1},
    )


@pytest.mark.parametrize("before", ["a delay", "a sleep", "a hold", "a dead letter"])
async def test_time_in_which_it_was_not_retried_does_not_count(log, clock, provider, before):
    send = task_of(provider, "send", in_doubt="hold").__wrapped__
    errors = [KeyError()]

    @durable_task(name="job", retry=Retry.patient(give_up_on=KeyError if before == "a dead letter" else ()))
    async def job() -> None:
        if errors and before != "a delay":
            raise errors.pop()
        if before == "a sleep":
            await sleep("nap", HOUR - MINUTE)
        send()

    provider.go_down("503" if before == "a hold" else "refused", DAY)
    run = await log.enqueue(job.with_options(delay=(HOUR - MINUTE) * (before == "a delay")))
    async with log.worker():
        await clock.work(log, 30 * MINUTE)
        assert await failing(log) == {}
        clock.advance((await run.record()).created_at.timestamp() + HOUR - clock.wall())
        provider.go_down("refused", DAY)
        if before == "a hold":
            await log.resolve(run.id, "mail", NotApplied(), by="ann")
        elif before == "a dead letter":
            await run.retry()
        await clock.work(log, 14 * MINUTE)
        assert ((await run.record()).state, await failing(log)) == ("pending", {})
        await clock.work(log, 2 * MINUTE)
        assert await failing(log) == {"job": 1}


async def test_one_tasks_backlog_hides_no_other_task(log, clock, provider, monkeypatch):
    for module in ("store.sql.reads", "_tools.doctor.examination"):
        monkeypatch.setattr(f"effectlog.{module}.MOST_FAILING", 3)
    provider.go_down("refused", HOUR)
    await log.enqueue_many(task_of(provider, "news"), [()] * 5)
    await log.enqueue(task_of(provider, "pay"))
    async with log.worker():
        await clock.work(log, 16 * MINUTE, step=8 * MINUTE)
    assert await failing(log) == {"news": 3, "pay": 1}
    assert re.findall(r"(?:at least )?\d runs? of \w+ ha\w+", await page(log)) == [
        "at least 3 runs of news have",
        "1 run of pay has",
    ]


# --- A day of failures -------------------------------------------------------------------------------------


def tracebacks(record, caplog) -> tuple[list[int], int]:
    """Return the attempts that have stored a traceback, and how many log lines have one."""
    stored = [one.number for one in record.attempts if one.error and one.error.traceback]
    return stored, sum(bool(one.exc_text) for one in caplog.records if vars(one).get("run_id") == record.id)


async def test_each_traceback_is_stored_and_logged_once_whatever_its_message(log, clock, caplog):
    numbers = count(1)

    @durable_task(name="job", retry="patient")
    def job() -> None:
        if (number := next(numbers)) in (5, 6):
            raise KeyError(f"another bug in {number}")
        raise KeyError(f"request {number}")

    run = await log.enqueue(job)
    async with log.worker():
        await clock.work(log, 10 * MINUTE)
    record = await run.record()
    assert tracebacks(record, caplog) == ([1, 5], 2)
    assert record.attempts[8].error.message == "'request 9'"
    assert f"request {len(record.attempts)}" in record.error.traceback, "the run keeps the latest"


@on_sqlite
async def test_a_failing_look_up_stores_its_traceback_once(log, clock, provider, caplog):
    provider.go_down("503", HOUR)
    run = await log.enqueue(task_of(provider, in_doubt=lambda: provider.call("GET", "mail")))
    async with log.worker():
        await clock.work(log, 10 * MINUTE)
    assert tracebacks(await run.record(), caplog) == ([1, 2], 1)


@on_sqlite
async def test_a_restarted_inner_run_alarms_no_one_before_its_caller_does(
    log, clock, provider, caplog, terminal
):
    provider.go_down("refused", HOUR)
    inner = task_of(provider, "inner", "caller")
    await log.enqueue(durable_task(name="job", retry="patient")(lambda: inner.once("mail")))
    async with log.worker():
        await reported(log)
        await clock.work(log, 10 * MINUTE)
        assert terminal.inside("doctor", "--json").json["problems"] == []
        await clock.work(log, 6 * MINUTE)
        (problem,) = terminal.inside("doctor", "--json").json["problems"]
    assert problem.startswith("1 run of job has been failing")
    assert [tracebacks(run, caplog) for run in await log.list_runs()] == [([1], 0), ([1], 1)]
    assert logging.ERROR not in [one.levelno for one in caplog.records]


@on_sqlite
@pytest.mark.slow
async def test_300_attempts_take_little_room_in_the_store_in_show_and_on_the_page(
    log, clock, provider, terminal
):
    provider.go_down("refused", 2 * DAY)
    run = await log.enqueue(task_of(provider, destination=IDEMPOTENT, not_applied=()))
    async with log.worker():
        await clock.work(log, 20 * HOUR)
        provider.go_down("503", DAY)
        await clock.work(log)
    stored = await log.run_service.stored(run.id)
    assert sum(len(one.error.traceback) for one in stored.attempts) < 10_000
    assert sum(len(mark.value or b"") for mark in stored.marks) < 10_000
    shown, html = terminal.inside("show", run.id).out, await page(log, f"/runs/{run.id}")
    assert "300 attempts: 300 error" in shown
    assert re.findall(r"(?m)^ *(?:1-\d+|\d+-300) +error \d+ times .* (\S+Error):", shown) == [
        "ConnectionRefusedError",
        "support.down_provider.UnavailableError",
    ]
    assert len(shown.splitlines()) < 60
    assert (
        len(re.findall(r'data-th="Attempt">(?:1\D\d+|\d+\D300)<', html))
        == html.count('data-th="Attempt"')
        == 2
    )
    assert len(re.findall(r"(?m)^ *\d+ +error", terminal.inside("show", run.id, "--all").out)) == 300
    assert (await page(log, f"/runs/{run.id}?all=attempts")).count('data-th="Attempt"') == 300
