"""Danger: a clean undo keeps ``doctor`` red, or an undo hides work that stays applied."""

from __future__ import annotations

from contextlib import suppress

import pytest

from effectlog import Destination, Retry, RunFailed, current_log, durable_task, effect, operation_id

ERRORS = {"refused": LookupError, "down": ConnectionRefusedError, "lost": TimeoutError}
DECLARED = {"in_doubt": "resend", "final": LookupError, "not_applied": ConnectionRefusedError}
FIRM = Destination("firm", key_field="Idempotency-Key", retention=3600, settle=0)
ONE_TRY = Retry(max_attempts=1, delay=0)
troubles: dict[str, list[str]] = {}
"""What becomes of the next requests for each thing."""


@pytest.fixture(autouse=True)
def _no_trouble() -> None:
    troubles.clear()


def request(what: str) -> None:
    if troubles.get(what):
        raise ERRORS[troubles[what].pop(0)](what)


@effect(key="give back:{what}", **DECLARED)
async def give_back(what: str) -> None:
    request(f"undo {what}")


@effect(key="hire:{what}", destination=FIRM, undo=give_back, retry=Retry(max_attempts=2, delay=0), **DECLARED)
async def hire(what: str) -> None:
    operation_id()
    request(what)


@effect(key="postcard")
async def send_postcard() -> None: ...


@durable_task(key="{what}", retry=ONE_TRY)
async def hire_apart(what: str, greets: bool = False) -> None:
    if greets:
        await send_postcard()
    await hire(what)


async def plan(extra: str) -> None:
    await hire("boat")
    if extra == "a step without undo":
        await send_postcard()
    elif extra == "an inner run":
        await hire_apart("guide")
    elif extra == "a child":
        await current_log().enqueue(hire_apart, "guide")
    elif extra == "a caught run of another caller":
        with suppress(RunFailed):
            await hire_apart("tent", greets=True)
    if extra.startswith("the refusal in an inner run"):
        await hire_apart("car", greets=extra.endswith("after a step"))
    await hire("car")


@durable_task(key="{number}", retry=ONE_TRY, on_failure="undo")
async def outing(number: int, extra: str = "") -> None:
    await plan(extra)


@durable_task(key="{number}", retry=ONE_TRY)
async def plain_outing(number: int) -> None:
    await plan("")


async def fail(log, task, *arguments) -> None:
    with pytest.raises(RunFailed):
        await log.run(task, *arguments)


def reports_dead_letters(terminal) -> bool:
    return any("dead letter" in one for one in terminal.inside("doctor", "--json").json["problems"])


@pytest.mark.parametrize("extra", ["", "the refusal in an inner run"])
async def test_a_clean_undo_passes_and_is_printed_with_its_cause(terminal, extra) -> None:
    troubles["car"] = ["refused"]
    async with terminal.log() as log:
        await fail(log, outing, 1, extra)
    found = terminal.inside("doctor")
    cause = "effectlog.RunFailed" if extra else "LookupError"
    assert found.code == 0
    assert (
        f"1 failed run undone, with nothing left applied: {outing.spec.name} after {cause} (1)" in found.out
    )
    assert terminal.inside("doctor", "--json").json["dead_undone"] == 1


@pytest.mark.parametrize(
    "extra",
    [
        "a step without undo",
        "an inner run",
        "a child",
        "a caught run of another caller",
        "the refusal in an inner run after a step",
    ],
)
async def test_an_undo_that_leaves_work_applied_is_reported(terminal, extra) -> None:
    troubles.update(car=["refused"], tent=["refused"])
    async with terminal.log() as log:
        if "another caller" in extra:
            await fail(log, hire_apart, "tent", True)
        await fail(log, outing, 1, extra)
        run = await log.find_run(outing, "1")
    found = terminal.inside("doctor")
    assert found.code == 1
    assert f"See what stays done: 'effectlog show {run.id}'" in found.out
    assert "nothing left applied" not in found.out
    assert "new key" not in terminal.inside("show", run.id).out


@pytest.mark.filterwarnings("ignore::effectlog.EffectLogWarning")
@pytest.mark.parametrize(
    "trouble",
    [
        {"car": ["down", "down"]},
        {"car": ["lost", "refused"]},
        {"car": ["refused"], "undo boat": ["down"] * 3},
        {"car": ["refused"], "undo boat": ["refused"]},
    ],
    ids=["an outage began it", "an unanswered request", "the undo is down", "the undo is refused"],
)
async def test_an_undo_after_an_outage_or_with_an_open_end_is_reported(terminal, trouble) -> None:
    troubles.update({what: [*ways] for what, ways in trouble.items()})
    async with terminal.log() as log:
        await fail(log, outing, 1)
        run = await log.find_run(outing, "1")
    assert f"For run {run.id}" in terminal.inside("doctor").out


async def test_an_undo_that_has_skipped_a_refused_effect_is_reported(terminal) -> None:
    troubles.update({"car": ["refused"], "undo boat": ["refused"]})
    async with terminal.log() as log:
        await fail(log, outing, 1)
        undo = await (await log.find_run(outing, "1")).undo(by="ann")
        await undo.retry()
        async with log.worker(tasks=[outing]):
            assert (await undo.result(timeout=20))["failed"] == ["hire:boat"]
    assert reports_dead_letters(terminal)


async def test_an_undo_that_a_person_began_passes_once_it_has_ended(terminal) -> None:
    troubles["car"] = ["down", "down"]
    async with terminal.log() as log:
        await fail(log, plain_outing, 1)
        undo = await (await log.find_run(plain_outing, "1")).undo(by="ann")
        assert reports_dead_letters(terminal)
        async with log.worker(tasks=[plain_outing]):
            await undo.result(timeout=20)
    assert terminal.inside("doctor").code == 0


async def test_a_clean_undo_beside_an_incident_is_not_counted_as_a_decline(terminal) -> None:
    troubles["car"] = ["refused", "down", "down"]
    async with terminal.log() as log:
        await fail(log, outing, 1)
        await fail(log, plain_outing, 2)
    found = terminal.inside("doctor")
    assert (found.code, "1 failed run undone" in found.out, "decline" in found.out) == (1, True, False)


async def test_a_refused_undo_is_no_decline_and_stays_reported_once_its_run_is_closed(terminal) -> None:
    troubles.update({"car": ["refused"], "undo boat": ["refused"]})
    async with terminal.log() as log:
        await fail(log, outing, 1)
        run = await log.find_run(outing, "1")
    assert terminal.inside("cancel", run.id, "--state", "failed").code == 0
    found = terminal.inside("doctor")
    assert (found.code, "reverse it by hand" in found.out) == (1, True)
