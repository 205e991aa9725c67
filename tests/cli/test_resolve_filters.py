"""Danger: one command pays 500 invoices twice, some of which its operator never saw or meant."""

from __future__ import annotations

import re
import shlex
from collections import Counter
from datetime import UTC, datetime
from functools import partial

import pytest
from support.doubt_fixtures import each_store, path
from support.earlier import let_pass
from support.ghost import Ghost
from support.polling import eventually, eventually_sync
from support.terminal import Terminal

from effectlog import Applied, Destination, Retry, RunFailed, RunHeld, durable_task, effect, operation_id
from effectlog._tools.reconcile import reconcile

__all__ = ["each_store", "path"]

requests: Counter[str] = Counter()
errors: dict[str, str] = {}
BANK = ("--destination", "bank")


@pytest.fixture(autouse=True)
def _no_requests() -> None:
    requests.clear()
    errors.clear()


def send(invoice: str) -> int:
    requests[invoice] += bool(operation_id())
    if invoice in errors:
        raise ConnectionError(errors[invoice])
    return 1


def sender(name: str, destination: Destination | None, in_doubt: str = "hold", **more):
    return effect(key=name, name=f"filters.{name}", destination=destination, in_doubt=in_doubt, **more)(send)


@effect(
    key="pay", name="filters.pay", destination=Destination("bank/v1", on_repeat="ignores"), in_doubt="hold"
)
def pay(invoice: str) -> int:
    return send(invoice)


EFFECTS = {
    "pay": pay,
    "text": sender("text", None),
    "keyed": sender("keyed", Destination("bank/v2", on_repeat="replays", retention=86400)),
    "resent": sender("resent", Destination("bank/v3", on_repeat="ignores", settle=0), "resend"),
}


@durable_task(name="filters.settle", key="invoice:{invoice}", retry=Retry(max_attempts=2, delay=0))
def settle(invoice: str, by: str = "pay") -> int:
    return EFFECTS[by](invoice)


@durable_task(name="filters.settle_once", key="once:{invoice}", retry=Retry(max_attempts=1))
def settle_once(invoice: str, by: str) -> int:
    return EFFECTS[by](invoice)


@durable_task(name="filters.notify_and_pay", key="both:{invoice}")
def notify_and_pay(invoice: str) -> int:
    EFFECTS["text"](f"notice of {invoice}")
    return pay(invoice)


@durable_task(name="filters.called", key="called:{invoice}", ignore=["note"])
def called(invoice: str, note: str = "") -> int:
    return pay(invoice)


def doubt(terminal, invoice, error="response 503", task=settle, **more):
    errors[invoice] = error
    with terminal.log(), pytest.raises((RunHeld, RunFailed, ConnectionError)):
        task(invoice, **more)
    del errors[invoice]


def resolve(terminal, *words):
    return terminal.inside("resolve", "--not-applied", "--by", "ann", *words)


def planned(terminal, *words):
    """Return the run keys that the plan would release, and its reasons for leaving the others."""
    plan = resolve(terminal, *words, "--json").json
    keys = {one["run_id"]: one["idempotency_key"] for one in terminal.inside("doubts", "--json").json}
    left = {keys[one["run"]]: one["because"] for one in plan["left"]}
    assert all(one["run_key"] for one in (*plan["left"], *plan["not_applied"]))
    return sorted(keys[one["run"]] for one in plan["not_applied"]), left


def apply(terminal, *words):
    return resolve(terminal, *words, "--apply", resolve(terminal, *words).out.split()[-1])


def in_doubt(terminal):
    return len(terminal.inside("doubts", "--json").json)


def test_the_plan_counts_the_doubts_and_only_its_id_sends_each_once_more(each_store, tmp_path):
    terminal = Terminal(tmp_path, each_store)
    for number in (1, 2):
        doubt(terminal, f"A-{number}", f"response 503 for request r{number}")
    doubt(terminal, "A-3", "response 504 for request r3")
    doubt(terminal, "A-4", by="keyed")
    doubt(terminal, "A-5", task=called)
    doubt(terminal, "other", by="text")
    lost = "ConnectionError: response 503"
    *lines, last = resolve(terminal, *BANK).out.splitlines()
    assert lines == [
        "5 not applied, to be sent again:",
        "  2 of filters.pay at bank/v1 in filters.settle: ConnectionError: response 503 for request #",
        "  1 of filters.pay at bank/v1 in filters.settle: ConnectionError: response 504 for request #",
        "  1 of filters.keyed at bank/v2 in filters.settle: ConnectionError: response 503",
        "  1 of filters.pay at bank/v1 in filters.called (each waits for the next call with its key): "
        + lost,
        "Careful: 4 will happen twice if they did arrive: the destination carries out every request, even a repeat",
    ]
    assert in_doubt(terminal) == 6
    done = resolve(terminal, *BANK, "--evidence", "ticket 7", "--apply", last.split()[-1])
    assert (done.out, in_doubt(terminal)) == ("recorded: 0 applied, 5 not applied\n", 1)
    with terminal.log() as log, log.sync.worker():
        called("A-5")
        eventually_sync(lambda: len(log.sync.list_runs(state="succeeded")) == 5)
        (paid,) = log.sync.find_run(settle, "invoice:A-3").record().effects
    assert requests == {f"A-{number}": 2 for number in range(1, 6)} | {"other": 1}
    assert paid.evidence.startswith("ticket 7: ConnectionError: response 504 for request r3\n")


@pytest.mark.parametrize(
    ("filters", "chosen"),
    [
        ("--destination bank", "old lines called"),
        ("--destination ban", ""),
        ("--effect text", "text"),
        ("--effect text --destination bank", ""),
        ("--effect pay --task filters.called", "called"),
        ("--effect pay --task called", ""),
        ("--effect pay --since 1h", "lines called"),
        ("--effect pay --before 1h", "old"),
        ("--effect pay --before 1970-01-01T00:00Z", ""),
        ("--effect pay --since 3h --before 1h --error-contains 504", ""),
        ("--effect pay --error-contains 'response 503'", "old called"),
        ("--effect pay --error-contains 'ConnectionError: response 504 timed out'", "lines"),
    ],
)
def test_each_filter_narrows(terminal, filters, chosen):
    doubt(terminal, "old")
    let_pass(terminal.store, 7200)
    doubt(terminal, "lines", "response 504\n  timed out")
    doubt(terminal, "called", task=called)
    doubt(terminal, "text", by="text")
    found, left = planned(terminal, *shlex.split(filters))
    assert ({key.partition(":")[2] for key in found}, left) == (set(chosen.split()), {})


@pytest.mark.parametrize(
    "words",
    [
        "",
        "--task filters.settle",
        "--since 1d --error-contains 503",
        "--apply 0123456789ab",
        *(f"--effect pay --{name} '{empty}'" for name in ("destination", "task") for empty in ("", " ")),
        *(f"--effect pay --{name} ''" for name in ("since", "before", "error-contains", "by", "apply")),
        "--destination bank --effect ''",
        "--effect pay --error-contains 503 --error-contains 504",
        "--effect pay --new-operation",
        "--effect pay --applied 1",
        "--effect pay --if-requests 0",
        "--effect pay --key invoice:A-1",
        "--effect pay --key invoice:A-1 pay",
        "--effect pay '' ''",
        "'' ''  --apply 0123456789ab",
        "--effect pay 0000aaaa",
    ],
)
def test_an_unclear_command_is_refused_and_shows_no_plan(terminal, words):
    doubt(terminal, "A-1")
    done = resolve(terminal, *shlex.split(words))
    assert (done.code, done.out, in_doubt(terminal)) == (2, "", 1)


@pytest.mark.parametrize("answer", [[], ["--applied", "1"], ["--applied-text", "1"]])
def test_filters_take_no_other_answer(terminal, answer):
    doubt(terminal, "A-1")
    assert terminal.inside("resolve", *BANK, "--by", "ann", *answer).code == 2


@pytest.mark.parametrize(
    "change", ["another doubt", "one is answered", "one is lost again", "applied before"]
)
def test_an_id_records_nothing_once_its_doubts_have_changed(terminal, change):
    for invoice in ("A-1", "A-2"):
        doubt(terminal, invoice)
    plan = resolve(terminal, *BANK, "--json").json["plan"]
    if change == "another doubt":
        doubt(terminal, "A-3")
    elif change == "applied before":
        assert resolve(terminal, *BANK, "--apply", plan).code == 0
        for invoice in ("A-1", "A-2"):
            doubt(terminal, invoice)
    else:
        assert resolve(terminal, "--key", "invoice:A-1", "pay").code == 0
        if change == "one is lost again":
            doubt(terminal, "A-1")
    before, done = in_doubt(terminal), resolve(terminal, *BANK, "--apply", plan)
    assert (done.code, "nothing was recorded" in done.err, in_doubt(terminal)) == (1, True, before)


def test_a_release_repeats_no_completed_effect_of_its_run(terminal):
    doubt(terminal, "A-1", task=notify_and_pay)
    assert apply(terminal, "--effect", "pay").code == 0
    with terminal.log():
        assert (notify_and_pay("A-1"), requests) == (1, {"notice of A-1": 1, "A-1": 2})


def test_an_answer_that_arrives_while_the_plan_is_recorded_stands(terminal, monkeypatch):
    async def after_a_webhook(service, plan, **options):
        async with terminal.log() as log:
            await log.resolve(plan.answers[0].run_id, "pay", Applied(7), by="webhook")
        return await reconcile.record(service, plan, **options)

    for invoice in ("A-1", "A-2"):
        doubt(terminal, invoice)
    monkeypatch.setattr("effectlog.cli.plans.record", after_a_webhook)
    assert apply(terminal, *BANK, "--effect", "pay").out.endswith("1 doubt that had changed meanwhile\n")
    with terminal.log():
        assert (settle("A-1"), settle("A-2"), requests) == (7, 1, {"A-1": 1, "A-2": 2})


def test_the_outages_period_does_not_cover_a_request_after_its_release(terminal):
    doubt(terminal, "A-1")
    let_pass(terminal.store, 7200)
    assert apply(terminal, *BANK, "--before", "1h").code == 0
    doubt(terminal, "A-1")
    assert planned(terminal, *BANK, "--before", "1h") == ([], {})
    assert planned(terminal, *BANK, "--since", "1h") == (["invoice:A-1"], {})


def test_a_run_that_is_not_held_is_left(terminal):
    doubt(terminal, "failed", by="resent")
    doubt(terminal, "cancelled")
    terminal.inside("cancel", "--key", "invoice:cancelled")
    left = {f"invoice:{state}": f"its run is {state}, not held" for state in ("failed", "cancelled")}
    assert planned(terminal, *BANK) == ([], left)
    assert resolve(terminal, *BANK).out.endswith("There is nothing to record.\n")


def test_a_doubt_that_was_answered_with_an_unfit_result_is_left(terminal):
    doubt(terminal, "A-1")
    with terminal.log() as log:
        run = log.sync.find_run(settle, "invoice:A-1")
    assert terminal("resolve", run.id, "pay", "--applied-text", "tr_1", "--by", "bo").code == 0
    with terminal.log(), pytest.raises(RunHeld):
        settle("A-1")
    found, left = planned(terminal, *BANK)
    assert (found, "has answered that it happened" in left["invoice:A-1"]) == ([], True)


async def test_a_doubt_whose_sender_may_be_alive_is_left(terminal):
    async with terminal.log() as log:
        run = await log.enqueue(settle, "A-1")
        ghost = await Ghost(log, run).begin("filters.settle", "filters.pay", "pay", {"invoice": "A-1"})
        await log.run_service.engine.store.liveness.hold(ghost.owner)
        async with log.worker():
            await eventually(run.record, lambda record: record.state == "held")
        found, left = planned(terminal, *BANK)
    assert (found, "may still arrive" in left["invoice:A-1"]) == ([], True)


def test_several_open_requests_are_left_unless_the_filters_cover_them_all(terminal, monkeypatch):
    doubt(terminal, "A-1", "response 504", by="resent")
    let_pass(terminal.store, 7200)
    terminal.inside("retry", "--key", "invoice:A-1")
    doubt(terminal, "A-1", by="resent")
    terminal.inside("retry", "--key", "invoice:A-1")
    monkeypatch.setitem(EFFECTS, "resent", sender("resent", Destination("bank/v3", on_repeat="ignores")))
    doubt(terminal, "A-1", by="resent")
    for narrow in (("--error-contains", "503"), ("--before", "1h")):
        found, left = planned(terminal, *BANK, *narrow)
        assert (found, "several requests" in left["invoice:A-1"]) == ([], True)
    assert planned(terminal, *BANK, "--before", datetime.now(UTC).isoformat()) == (["invoice:A-1"], {})


@pytest.mark.parametrize("last", ["doubt", "refusal"])
def test_an_error_selects_only_if_its_own_request_is_in_doubt(terminal, monkeypatch, last):
    bank = Destination("bank/v3", on_repeat="ignores", settle=0)
    refused, held = sender("resent", bank, "resend", not_applied=ConnectionError), sender("resent", bank)
    steps = [EFFECTS["resent"], refused, held] if last == "refusal" else [refused, held]
    for step in steps:
        monkeypatch.setitem(EFFECTS, "resent", step)
        terminal.inside("retry", "--state", "failed")
        doubt(terminal, "A-1", task=settle_once, by="resent")
    found, left = planned(terminal, *BANK, "--error-contains", "503")
    assert (len(found), len(left), requests["A-1"]) == (last == "doubt", last == "refusal", 2)


def test_a_wrong_name_shows_what_else_is_in_doubt(terminal):
    doubt(terminal, "A-1")
    assert "did you mean" in resolve(terminal, *BANK, "--task", "settle").out
    assert "other doubts: 1 of filters.pay at bank/v1" in resolve(terminal, "--destination", "bnak").out


def test_doubts_shows_the_run_key_and_the_correlation_id_and_no_text_forges_a_line(each_store, tmp_path):
    terminal, forged = Terminal(tmp_path, each_store), "\x1b[2J\nIN DOUBT"
    doubt(terminal, "A-1", forged, task=settle.with_options(correlation_id=f"ann{forged}"))
    (listed,), text = terminal.inside("doubts", "--json").json, terminal.inside("doubts").out
    assert (listed["idempotency_key"], listed["correlation_id"]) == ("invoice:A-1", f"ann{forged}")
    assert "\n  run key        invoice:A-1\n  correlation id ann" in text
    assert not re.search("\x1b|\nIN DOUBT", text + resolve(terminal, *BANK).out)


def test_doctor_names_the_command_with_its_condition_and_it_works(terminal):
    for number in range(5):
        doubt(terminal, f"A-{number}")
        assert ("--not-applied" in terminal.inside("doctor").out) == (number == 4)
    report = " ".join(terminal.inside("doctor").out.split())
    (command,) = re.findall("confirmed that none arrived, or a copy is harmless, 'effectlog (.*?)'", report)
    words = command.replace("EFFECT", "pay").split()
    assert terminal.inside(*words, "--apply", terminal.inside(*words).out.split()[-1]).code == 0
    with terminal.log():
        assert [settle(invoice) for invoice in requests] == [1] * 5
    assert set(requests.values()) == {2}


@pytest.mark.long
@pytest.mark.timeout(900)
def test_ten_thousand_doubts_are_released_by_one_plan(each_store, tmp_path):
    terminal = Terminal(tmp_path, each_store)
    errors.update(dict.fromkeys(map(str, range(10_000)), "response 503"))

    def work(state):
        with log.sync.worker():
            listed = partial(log.sync.list_runs, state=state, limit=10_000, values=False)
            eventually_sync(lambda: len(listed()) == 10_000, timeout=400, interval=2)

    with terminal.log() as log:
        log.sync.enqueue_many(settle, [(invoice,) for invoice in errors])
        work("held")
        errors.clear()
        plan = resolve(terminal, *BANK).out.splitlines()
        assert (plan[0], len(plan)) == ("10,000 not applied, to be sent again:", 4)
        done = resolve(terminal, *BANK, "--apply", plan[-1].split()[-1])
        assert done.out == "recorded: 0 applied, 10,000 not applied\n"
        work("succeeded")
    assert Counter(requests.values()) == {2: 10_000}
