"""Danger: a worker wakes up, or a webhook answers, between the plan and its answers: what is recorded then
was decided on something else."""

import json
from pathlib import Path
from typing import Any

import pytest
from bank_app import BANK
from support.earlier import let_pass
from support.terminal import Done, Terminal

from effectlog import Applied, EffectLog, Retry, durable_task, effect
from effectlog._core.runs.doubts import DoubtFilter
from effectlog._tools.reconcile.export import Export
from effectlog._tools.reconcile.plan import Wanted
from effectlog._tools.reconcile.reconcile import Recorded, ids_of, make_plan, read_doubts, record


class LostError(Exception):
    pass


@effect(key="pay:{number}", name="plan.pay", destination=BANK, in_doubt="hold")
def pay(number: int) -> int:
    if number:
        raise LostError("no answer")
    return 4711


@durable_task(name="plan.settle", retry=Retry(max_attempts=1))
def settle(number: int) -> int:
    return pay(number)


async def enqueue(log: EffectLog, until: Any, count: int) -> list[str]:
    """One is paid, the others are in doubt. Returns their operation ids."""
    async with log.worker():
        runs = await log.enqueue_many(settle, [(number,) for number in range(count)])
        records = [await until(run, "held", "succeeded") for run in runs]
    return [record.effects[0].operation_id for record in records]


def export_of(ids: list[str]) -> bytes:
    lines = [f"{operation_id},{number or 4711},paid" for number, operation_id in enumerate(ids)]
    return "\n".join(["reference,id,status", *lines, ""]).encode()


async def test_answers_are_for_the_rows_that_the_plan_saw(
    each_store: str, until: Any, tmp_path: Path
) -> None:
    async with EffectLog(each_store, check_store=False) as log:
        ids = await enqueue(log, until, 4)
        (export := tmp_path / "export.csv").write_bytes(export_of(ids))
        wanted = Wanted(value_column="id")
        which = DoubtFilter("bank/v1")
        doubts = await read_doubts(log.run_service, which, wanted)
        lines = Export([str(export)], ["reference", "id"], doubts=ids_of(doubts))
        plan, _ = await make_plan(log.run_service, which, doubts, lines, wanted)
        answers = sorted(plan.answers, key=lambda answer: answer.value)  # The runs began side by side.
        assert [answer.value for answer in answers] == [1, 2, 3], "numbers, as it returns"
        await log.resolve(operation_id=ids[2], answer=Applied(99), by="webhook")
        told = await record(log.run_service, plan, by="ann", source="export.csv")
        assert told == Recorded(applied=2, changed=1)
        async with log.worker():
            results = [await log.get_run(answer.run_id) for answer in answers]
            assert [await run.result(20) for run in results] == [1, 99, 3]
        effects = (await results[0].record()).effects
        assert (effects[0].resolved_by, effects[0].evidence) == ("ann", "export.csv: line 3")


ARGUMENTS = (
    *("reconcile", "--effect", "plan.pay", "--csv", "export.csv", "--id-column", "reference"),
    *("--value-column", "id", "--by", "ann"),
)


@pytest.fixture
def shell(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Terminal:
    monkeypatch.chdir(tmp_path)
    return Terminal(tmp_path, str(tmp_path / "runs.db"))


async def test_a_plan_that_is_another_one_by_now_records_nothing(
    log: EffectLog, until: Any, shell: Terminal
) -> None:
    ids = await enqueue(log, until, 3)
    Path("export.csv").write_bytes(export_of(ids))
    plan = shell.inside(*ARGUMENTS, "--any-status", "--json").json
    assert [len(plan[part]) for part in ("applied", "not_applied", "left")] == [2, 0, 0]
    await log.resolve(operation_id=ids[1], answer=Applied(7), by="webhook")
    late = shell.inside(*ARGUMENTS, "--any-status", "--apply", plan["plan"])
    assert late.code == 1
    assert "nothing was recorded: the plan is" in late.err
    assert len(await log.list_doubts()) == 1


async def test_the_wrong_column_is_never_recorded_as_what_the_effect_returned(
    log: EffectLog, until: Any, shell: Terminal
) -> None:
    """A refund would use it as the payment's id."""
    ids = await enqueue(log, until, 2)
    export = "".join(
        f"{one},{number},paid,{value}\n"
        for number, (one, value) in enumerate(zip(ids, (4711, 12), strict=True))
    )
    Path("export.csv").write_text(f"reference,id,status,value\n{export}")
    wrong = shell.inside(*ARGUMENTS, "--any-status")
    assert wrong.code != 0
    assert "line 2 has '0', and effect 'pay:0' of run" in " ".join(wrong.err.split())
    assert "returned 4711" in " ".join(wrong.err.split())
    right = (*ARGUMENTS, "--value-column", "value", "--any-status")
    assert ": line 3, and the result is 12\n" in shell.inside(*right).out
    assert [answer["result"] for answer in shell.inside(*right, "--json").json["applied"]] == [12]


async def test_a_payment_on_its_way_when_a_worker_dies_is_only_missing_once_its_time_is_over(
    log: EffectLog, until: Any, shell: Terminal, path: str
) -> None:
    """The same file, now and three hours later."""
    ids = await enqueue(log, until, 3)
    await log.close()
    Path("export.csv").write_bytes(export_of(ids[:1]))

    def missing(*more: str) -> Any:
        from datetime import UTC, datetime, timedelta

        now = datetime.now(UTC)
        window = ("--complete-from", f"{now - timedelta(hours=9)}", "--complete-until", f"{now}")
        return shell.inside(*ARGUMENTS, "--where", "status=paid", *window, *more, "--json").json

    at_once = missing()
    assert (at_once["plan"], len(at_once["left"])) == (None, 2)
    assert "after the file ends" in at_once["left"][0]["because"]
    let_pass(path, 3 * 3600)
    unseen = missing()
    assert (unseen["plan"], len(unseen["left"])) == (None, 2), "the file may end right before them"
    checked = unseen["warnings"][0].split("add ")[1].split(" to have")[0]
    assert len(missing(*checked.split())["not_applied"]) == 2


WRONG = {
    "both": (("--destination", "bank", "--any-status"), "either --destination or --effect"),
    "no status": ((), "either --where"),
    "two": (("--any-status", "--where", "status=paid"), "either --where"),
    "half a pair": (("--where", "status"), "write NAME=VALUE"),
    "half a time": (("--any-status", "--complete-from", "2026-01-01T00:00Z"), "go together"),
    "no offset": (
        ("--any-status", "--complete-from", "2026-01-01T00:00", "--complete-until", "2026-01-02T00:00Z"),
        "not a time with an offset",
    ),
    "backwards": (
        ("--any-status", "--complete-from", "2026-01-02T00:00Z", "--complete-until", "2026-01-01T00:00Z"),
        "must be before",
    ),
    "the future": (
        ("--any-status", "--complete-from", "2026-01-02T00:00Z", "--complete-until", "2999-01-01T00:00Z"),
        "yet to come",
    ),
    "no such parameter": (
        ("--any-status", "--match", "cent=id"),
        "no request in doubt had a parameter 'cent'",
    ),
    "no such column": (("--where", "state=paid"), "no column 'state'"),
}


async def test_what_makes_no_sense_is_refused_before_anything_happens(
    log: EffectLog, until: Any, shell: Terminal
) -> None:
    Path("export.csv").write_bytes(export_of(await enqueue(log, until, 2)))
    for name, (options, reason) in WRONG.items():
        done: Done = shell.inside(*ARGUMENTS, *options)
        assert (name, done.code != 0, reason in " ".join(done.err.split())) == (name, True, True), done.err
    assert len(json.loads(shell.inside("doubts", "--json").out)) == 1
