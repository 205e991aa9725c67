"""Danger: the person on call is told of an outage that is over, or not of a copy, or gets 300 warnings."""

from __future__ import annotations

import asyncio
import logging
import re

import httpx
import pytest
from support.down_provider import UnavailableError
from support.moved_time import DAY, HOUR, MINUTE
from support.on_call import page, terminal
from support.polling import reported
from support.telemetry_fixtures import seen

from effectlog import Applied, Destination, NotApplied, Retry, durable_task, effect, sleep
from effectlog.clients.failures import NOT_SENT, http_status
from effectlog.destinations import IDEMPOTENT, STRIPE

__all__ = ["seen", "terminal"]
on_sqlite = pytest.mark.parametrize("store", ["sqlite"], indirect=True)
NOT_YET = r"not sent again yet, because the next copy of effect 'mail' is due at \d{4}-.* UTC"


def sender(provider, **options):
    @effect(key="mail", name="send", **{"in_doubt": "resend", "not_applied": NOT_SENT, **options})
    def send() -> int:
        return provider.call("POST", "mail")

    return send


def job(body, retry="patient", name="job", **options):
    return durable_task(name=name, retry=retry, **options)(lambda: body())  # noqa: PLW0108 - no effect


async def after(log, clock, task, seconds, step=0.0):
    run = await log.enqueue(task)
    async with log.worker():
        await clock.work(log, seconds, step)
    return await run.record()


# --- An error that is raised again --------------------------------------------------------------------------


@pytest.mark.parametrize("wrapped", [False, True])
async def test_a_withheld_copy_is_not_reported_as_an_outage(log, clock, provider, terminal, wrapped):
    send = sender(provider)

    def body():
        try:
            send()
        except UnavailableError as error:
            raise LookupError(503) if wrapped else error from (error if wrapped else None)

    provider.go_down("503", 10 * MINUTE)
    record = await after(log, clock, job(body), 20 * MINUTE, 2.5 * MINUTE)
    assert re.fullmatch(rf"{NOT_YET}\. Earlier: 503", record.error.message)
    assert record.error.type == record.attempts[0].error.type
    assert record.attempts[0].error.message == "503"
    assert re.search(f"in doubt: mail, after .*: {NOT_YET}", terminal.inside("runs").out)
    assert [
        len(await log.list_runs(**one)) for one in ({"error": record.error.type}, {"message": "503"})
    ] == [1, 0]


@on_sqlite
async def test_a_new_error_beside_the_old_one_keeps_its_message(log, clock, provider):
    send = sender(provider)

    def body():
        try:
            send()
        except UnavailableError:
            raise KeyError("a bug in the handler")  # noqa: B904

    provider.go_down("503", HOUR)
    assert (
        await after(log, clock, job(body), 10 * MINUTE, 2.5 * MINUTE)
    ).error.message == "'a bug in the handler'"


@on_sqlite
async def test_a_withheld_copy_names_the_last_requests_error_if_that_differs(log, clock, provider):
    provider.go_down("timeouts", HOUR)
    await after(log, clock, job(sender(provider)), 0)
    provider.go_down("401", HOUR)
    async with log.worker():
        await clock.work(log, 10 * MINUTE, 2.5 * MINUTE)
    (run,) = await log.list_runs()
    assert re.fullmatch(
        rf"{NOT_YET}\. Its last request raised .*: 401\. Earlier: timed out", run.error.message
    )


async def test_a_refused_resend_is_named_first_and_counted_apart(log, clock, provider, terminal):
    provider.go_down("timeouts", HOUR)
    record = await after(log, clock, job(sender(provider)), 0)
    provider.go_down("refused", HOUR)
    async with log.worker():
        await clock.work(log, 10 * MINUTE, 5 * MINUTE)
    (run,), (doubt,) = await log.list_runs(), await log.list_doubts()
    assert re.fullmatch(
        r"a resend of effect 'mail' was refused with ConnectionRefusedError: .*\. Earlier: timed out",
        run.error.message,
    )
    assert (run.error.type, doubt.effect.requests, doubt.unanswered) == (record.error.type, 3, 1)
    assert "3 requests, 2 not applied, 1 unknown" in terminal.inside("doubts").out
    assert terminal.inside("doubts", "--json").json[0]["unanswered"] == 1
    assert "1 unknown" in await page(log, "/doubts")


@on_sqlite
async def test_a_failed_run_keeps_its_own_message(log, clock, provider):
    provider.go_down("503", HOUR)
    record = await after(log, clock, job(sender(provider), Retry.patient(max_attempts=4)), HOUR)
    assert (record.state, record.error.message, len(provider.requests["mail"])) == ("failed", "503", 2)


@pytest.mark.parametrize("depth", [1, 2])
async def test_a_pending_caller_adds_the_words_to_its_inner_runs_error(log, clock, provider, terminal, depth):
    body = sender(provider)
    for level in range(depth):
        body = job(body, "caller", f"inner {level}", key="inner")
    provider.go_down("503", 10 * MINUTE)
    run = await log.enqueue(job(body))
    async with log.worker():
        await reported(log)
        await clock.work(log, 20 * MINUTE, 2.5 * MINUTE)
        record, doctor = await run.record(), terminal.inside("doctor").out
    assert re.fullmatch(rf"run .* failed with .*: 503 \({NOT_YET}\)", record.error.message)
    assert (await log.list_runs(task="inner 0"))[0].error.message == "503"
    assert "dead letter" not in doctor


# --- Warnings -----------------------------------------------------------------------------------------------


def warnings_in(caplog):
    return [
        one.getMessage()
        for one in caplog.records
        if one.levelno >= logging.WARNING and hasattr(one, "run_id")
    ]


@on_sqlite
@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "most"),
    [("refused", 1), ("idempotent", 2), ("inner run", 2), ("look-up", 2), ("lost, then refused", 3)],
)
async def test_a_stuck_run_warns_of_each_thing_once(log, clock, provider, caplog, how, most):
    def find():
        provider.call("GET", "mail")
        return NotApplied()

    options = {"idempotent": {"destination": IDEMPOTENT}, "look-up": {"in_doubt": find}}.get(how, {})
    body = sender(provider, **options)
    provider.go_down("refused" if how in ("refused", "inner run") else "503", DAY)
    caplog.set_level(logging.INFO, "effectlog")
    record = await after(
        log, clock, job(job(body, "caller", "inner", key="inner") if how == "inner run" else body), 0
    )
    provider.go_down("503" if options else "refused", DAY)
    async with log.worker():
        await clock.work(log, 4 * HOUR, 10 * MINUTE)
    assert len((await (await log.get_run(record.id)).record()).attempts) > 12
    assert len(warnings_in(caplog)) == most, warnings_in(caplog)
    assert len(caplog.records) > 12


class AnswerError(Exception):
    """Its text has a request id, and no status."""

    def __init__(self, status_code, request):
        super().__init__(f"request {'abcdefghij'[request]} has failed")
        self.status_code = status_code


@pytest.mark.parametrize(
    ("answers", "warnings"),
    [([503, 503, 503], 1), ([503, 503, 401, 401, 503], 2), ([503, 503, None, 503, 503], 2)],
    ids=["the same status", "another status", "an effect has completed since"],
)
async def test_a_repeat_has_the_same_traceback_and_status_and_no_progress(
    log, clock, caplog, answers, warnings
):
    left = [*enumerate(answers)]

    @effect(key="{month}", not_applied=AnswerError)
    async def bill(month: int) -> None:
        if left and (answer := left.pop(0))[1]:
            raise AnswerError(answer[1], answer[0])

    @durable_task(name="job", retry="patient")
    async def monthly() -> None:
        for month in range(2):
            await bill(month)
            await sleep(str(month), 30 * DAY)

    record = await after(log, clock, monthly, 90 * DAY)
    assert (record.state, len(warnings_in(caplog))) == ("succeeded", warnings)
    assert sum(bool(one.error and one.error.traceback) for one in record.attempts) == warnings


@on_sqlite
async def test_another_refusal_after_a_lost_answer_warns_once(log, clock, caplog):
    left = [503, 429, 429, 401, 401]

    @effect(key="mail", in_doubt="resend", not_applied=http_status(401, 429))
    def send() -> None:
        if left:
            httpx.Response(left.pop(0), request=httpx.Request("POST", "http://mail")).raise_for_status()

    assert (await after(log, clock, job(send), HOUR)).state == "succeeded"
    retries = [re.search(r"'(\d{3}) ", line)[1] for line in warnings_in(caplog) if "is tried again" in line]
    assert retries == ["503", "429", "401"]


@on_sqlite
async def test_an_outage_warns_again_after_a_look_up_has_completed_an_effect(log, clock, caplog):
    @effect(key="{month}", in_doubt=lambda month: Applied(None))
    async def bill(month: int) -> None:
        raise TimeoutError

    @durable_task(name="job", retry="patient")
    async def monthly() -> None:
        for month in range(3):
            await bill(month)
            await sleep(str(month), 30 * DAY)

    assert ((await after(log, clock, monthly, 99 * DAY)).state, len(warnings_in(caplog))) == ("succeeded", 3)


@on_sqlite
async def test_a_run_that_keeps_timing_out_warns_once(log, clock, caplog):
    @durable_task(name="job", retry="patient", timeout=0.05)
    async def hangs() -> None:
        await asyncio.Event().wait()

    record = await after(log, clock, hangs, HOUR, 15 * MINUTE)
    assert (len(record.attempts) > 3, len(warnings_in(caplog))) == (True, 1)


@on_sqlite
async def test_each_doubt_warns_of_its_own_first_resend(log, clock, provider, caplog):
    provider.go_down("503", DAY)
    record = await after(log, clock, job(sender(provider)), DAY, 30 * MINUTE)
    await log.resolve(record.id, "mail", NotApplied(), by="Ada")
    async with log.worker():
        await clock.work(log, DAY, 30 * MINUTE)
    assert len(provider.requests["mail"]) == 8
    assert sum("is sent again" in line for line in warnings_in(caplog)) == 2


@on_sqlite
async def test_a_task_that_is_not_patient_still_warns_of_each_retry(log, clock, provider, caplog):
    provider.go_down("refused", DAY)
    await after(log, clock, job(sender(provider), Retry(max_attempts=4)), HOUR)
    assert sum("is tried again" in line for line in warnings_in(caplog)) == 3


# --- Copies -------------------------------------------------------------------------------------------------

KEYED = STRIPE.replace(name="keyed")


@pytest.mark.parametrize(
    ("fault", "options", "is_copy"),
    [
        ("timeouts", {}, True),
        ("timeouts", {"destination": Destination("mail", on_repeat="ignores")}, True),
        ("timeouts", {"destination": KEYED, "own_key": True}, False),
        ("timeouts", {"destination": IDEMPOTENT}, False),
        ("refused", {}, False),
        ("refused", {"not_applied": ()}, False),
        ("429", {"not_applied": http_status(429)}, False),
    ],
    ids=["lost", "a contract without keys", "keys", "idempotent", "not sent", "undeclared", "429"],
)
async def test_only_a_lost_answer_without_a_contract_is_a_possible_copy(
    log, clock, provider, terminal, seen, fault, options, is_copy
):
    provider.go_down(fault, MINUTE)
    record = await after(log, clock, job(sender(provider, **options)), HOUR, 5 * MINUTE)
    doctor = terminal.inside("doctor", "--since", "12h", "--json")
    assert (record.state, doctor.code) == ("succeeded", 0)
    assert doctor.json["copies"] == [{"run_id": record.id, "effect_key": "mail"}] * is_copy
    assert ("may have been applied twice" in doctor.json["remarks"][0]) == is_copy
    assert ("may have been applied twice" in await page(log, f"/runs/{record.id}", values=False)) == is_copy
    searched = {"effectlog.in_doubt": True, "effectlog.outcome": "completed"}
    found = [span for span in seen.spans if searched.items() <= span.attributes.items()]
    assert len(found) >= (fault == "timeouts")


async def test_doctor_searches_only_with_since_and_only_that_far_back(log, clock, provider, terminal):
    provider.go_down("timeouts", MINUTE)
    await after(log, clock, job(sender(provider)), HOUR, 5 * MINUTE)
    clock.advance(2 * HOUR)
    reports = [
        terminal.inside("doctor", "--json", *since).json for since in ([], ["--since=1h"], ["--since=7d"])
    ]
    assert [one["copies"] and len(one["copies"]) for one in reports] == [None, [], 1]
    assert reports[0]["remarks"] == []
    assert reports[1]["remarks"][0].startswith("no copy of an effect is known since")


@pytest.mark.parametrize(
    ("options", "is_copy"),
    [
        ({}, True),
        ({"destination": Destination("mail", on_repeat="ignores")}, True),
        ({"destination": KEYED, "own_key": True}, False),
        ({"in_doubt": "hold"}, False),
    ],
    ids=["four requests", "a contract without keys", "keys", "one request"],
)
async def test_a_persons_applied_counts_after_several_unanswered_requests(
    log, clock, provider, terminal, options, is_copy
):
    provider.go_down("timeouts", 9 * DAY)
    record = await after(log, clock, job(sender(provider, **options)), 3 * DAY, 12 * HOUR)
    assert record.state == "held"
    await log.resolve(record.id, "mail", Applied(1), by="Ada")
    assert len(terminal.inside("doctor", "--since", "1h", "--json").json["copies"]) == is_copy


# --- Causes and traces --------------------------------------------------------------------------------------


async def test_an_outage_hides_no_bug(log, clock, provider, terminal):
    send = sender(provider)

    @durable_task(name="job", retry="patient")
    def receipt(language: str) -> None:
        {"en": send}[language]()

    provider.go_down("refused", DAY)
    runs = await log.enqueue_many(receipt, [("en",), ("en",), ("de",), ("de",), ("en",)])
    async with log.worker():
        await reported(log)
        await clock.work(log, 20 * MINUTE, 10 * MINUTE)
        (problem,), html = terminal.inside("doctor", "--json").json["problems"], await page(log)
    named = [("ConnectionRefusedError", "3", runs[0].id), ("KeyError", "2", runs[2].id)]
    assert re.findall(r"with (\w+) \((\d) runs\): 'effectlog show (\S+)'", problem) == named
    assert re.findall(r'with (\w+) \((\d) runs\).*?: <a href="/runs/(\S+)"', html) == named


@on_sqlite
@pytest.mark.parametrize("sampled", [True, False])
async def test_show_says_if_a_trace_was_not_sampled(log, terminal, sampled):
    from opentelemetry.sdk.trace import TracerProvider, sampling

    from effectlog import telemetry

    telemetry.configure(
        tracer_provider=TracerProvider(sampling.ALWAYS_ON if sampled else sampling.ALWAYS_OFF)
    )
    try:
        async with log.worker():
            await (run := await log.enqueue(job(lambda: None))).result()
    finally:
        telemetry.configure()
    (remark,) = re.findall(r"(?m)^trace +[0-9a-f]{32}(.*)", terminal.inside("show", run.id).out)
    assert remark == ("" if sampled else " (not sampled)")
