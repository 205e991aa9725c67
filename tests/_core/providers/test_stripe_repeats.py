"""Danger: a run never ends because Stripe repeats an error for its key, or a new key pays twice."""

# ruff: noqa: PLW0108 - a task is no effect, and each declaration needs a function of its own

from __future__ import annotations

import asyncio
import enum
import os
import re
import shlex
import shutil
import subprocess
import sys
import uuid
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import stripe
from support.allowed_warnings import allows
from support.own_stripe import server
from support.released_builds import ROOT, SEVENTH, environment_of
from support.stripe_server import StripeServer
from support.terminal import Terminal

from effectlog import (
    Applied,
    Destination,
    EffectConflict,
    EffectFailed,
    EffectLog,
    NotApplied,
    Retry,
    RunFailed,
    RunHeld,
    durable_task,
    effect,
    operation_id,
)
from effectlog.clients.stripe import request_options
from effectlog.destinations import STRIPE, STRIPE_V2

__all__ = ["server"]
pytestmark = pytest.mark.filterwarnings("ignore:Use 'content=:DeprecationWarning")  # From the oldest SDK.
CONTRACT = STRIPE.replace(settle=0)


@pytest.fixture
def terminal(tmp_path: Path) -> Terminal:
    return Terminal(tmp_path)


@pytest.fixture
def log(terminal: Terminal) -> Iterator[EffectLog]:
    with terminal.log() as opened:
        yield opened


def transfer(card: str = "visa", **options: Any) -> str:
    return stripe.Transfer.create(amount=5, description=card, **options).id


def as_effect(function: Callable[..., Any] = transfer, key: Any = "pay", **options: Any) -> Any:
    return effect(key=key, name=uuid.uuid4().hex, **{"destination": CONTRACT} | options)(function)


def as_task(function: Callable[..., Any], **options: Any) -> Any:
    return durable_task(key="one", name=uuid.uuid4().hex, **{"retry": "caller"} | options)(function)


def paying(function: Callable[[], Any] = transfer, **options: Any) -> Any:
    pay = as_effect(lambda: function(), **options)
    return as_task(lambda: pay())


def checkout(**options: Any) -> Any:
    pay = as_effect(lambda card: transfer(card), **options)
    return as_task(lambda card: pay(card), ignore="card")


def failure(task: Callable[..., Any], *arguments: Any) -> BaseException:
    with pytest.raises((RunFailed, RunHeld, EffectConflict)) as raised:
        task(*arguments)
    return raised.value


def fails(task: Callable[[], Any], times: int) -> None:
    for _ in range(times):
        failure(task)


def keys(server: StripeServer) -> str:
    """Name the keys of the requests by letters, such as "aab"."""
    seen = list(dict.fromkeys(server.keys))
    return "".join("abcdefgh"[seen.index(key)] for key in server.keys)


def record(log: EffectLog) -> Any:
    (run,) = log.sync.list_runs()
    return next(one for one in log.sync.get_run(run.id).record().effects if one.key == "pay")


def shop(server: StripeServer, folder: Path, call: str) -> subprocess.CompletedProcess[str]:
    """Call a task of ``apps/stripe_repeats.py`` in a process of its own, such as "0.5 checkout visa"."""
    build, *arguments = call.split()
    command = [sys.executable, ROOT / "tests/apps/stripe_repeats.py", "runs.db", server.url, *arguments]
    environment = environment_of(SEVENTH) if build == "0.5" else os.environ
    return subprocess.run(command, env=environment, cwd=folder, capture_output=True, text=True, check=False)


# --- A repeated 400 -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("options", [{}, {"in_doubt": "hold"}, {"not_applied": stripe.InvalidRequestError}])
def test_a_transfer_follows_the_top_up(options: Any, server: StripeServer, log: EffectLog) -> None:
    server.fails, task = 400, paying(**options)
    failure(task)
    server.fails = None
    assert isinstance(failure(task), stripe.InvalidRequestError)
    assert task() == task() == "re_1"
    assert keys(server) == "aab"


def test_a_workers_default_retries_reach_the_new_key(server: StripeServer, log: EffectLog) -> None:
    def once_empty() -> str:
        server.fails = None if server.keys else 400
        return transfer()

    pay = as_effect(once_empty)
    task = as_task(lambda: pay(), retry=Retry(delay=0))
    with log.sync.worker(tasks=[task]):
        assert log.sync.enqueue(task).result() == "re_1"
    assert keys(server) == "aab"


def test_each_call_makes_one_request_while_the_balance_is_empty(server: StripeServer, log: EffectLog) -> None:
    server.fails, task = 400, paying()
    fails(task, 5)
    assert keys(server) == "aabbc"


def test_reconcile_names_a_payment_under_a_spent_key_once(
    server: StripeServer, log: EffectLog, terminal: Terminal
) -> None:
    server.fails = 400
    fails(paying(), 2)
    export = terminal.folder / "export.csv"
    export.write_text(f"key\n{server.keys[0]}\n")
    options = ("--destination", "stripe", "--csv", str(export), "--id-column", "key", "--any-status")
    plan = terminal.inside("reconcile", *options, "--by", "ann").out
    assert "line 2, and it is recorded as not done" in plan


def test_a_fresh_400_keeps_the_key_of_a_payment_that_a_backup_lacks(
    server: StripeServer, tmp_path: Path
) -> None:
    store, backup, task = tmp_path / "live" / "runs.db", tmp_path / "backup", paying()
    store.parent.mkdir()
    server.refusals = [401, None, 400]
    with EffectLog(store):
        failure(task)
    shutil.copytree(store.parent, backup)
    with EffectLog(store):
        assert task() == "re_1"
    with EffectLog(backup / "runs.db"):
        failure(task)  # Stripe hasn't looked at the key.
        assert task() == "re_1"
    assert (keys(server), len(server.applied)) == ("aaaa", 1)


def test_a_restored_backup_finds_the_new_key_again(server: StripeServer, tmp_path: Path) -> None:
    store, backup, task = tmp_path / "live" / "runs.db", tmp_path / "backup", paying()
    store.parent.mkdir()
    server.fails = 400
    with EffectLog(store):
        failure(task)
    shutil.copytree(store.parent, backup)
    server.fails = None
    for file in (store, backup / "runs.db"):
        with EffectLog(file):
            failure(task)
            assert task() == "re_1"
    assert (keys(server), len(server.applied)) == ("aabab", 1)


def test_a_ledger_that_goes_by_the_operation_id_gets_one_entry(server: StripeServer, log: EffectLog) -> None:
    ledger = set()
    server.fails, task = 400, paying(lambda: (ledger.add(operation_id()), transfer()))
    fails(task, 5)
    assert (keys(server), len(ledger)) == ("aaaaa", 1)


@pytest.mark.parametrize(
    ("function", "options"),
    [
        pytest.param(lambda: transfer(**request_options()), {}, id="the id as the key"),
        pytest.param(lambda: transfer(idempotency_key="mine"), {}, id="an own key"),
        pytest.param(transfer, {"destination": STRIPE_V2.replace(settle=0)}, id="API v2"),
    ],
)
def test_a_400_changes_only_a_derived_key_of_v1(
    function: Any, options: Any, server: StripeServer, log: EffectLog
) -> None:
    server.fails, task = 400, paying(function, **options)
    fails(task, 2)
    first = record(log).operation_id
    failure(task)
    assert (keys(server), record(log).operation_id) == ("aaa", first)


def test_a_400_without_the_header_keeps_its_key(server: StripeServer, log: EffectLog) -> None:
    server.fails, server.marks_repeats = 400, False
    fails(paying(), 3)
    assert keys(server) == "aaa"


def test_a_400_after_a_write_keeps_both_keys(server: StripeServer, log: EffectLog) -> None:
    def pay() -> None:
        server.fails = None
        stripe.Customer.create()
        server.fails = 400
        transfer()

    fails(paying(pay), 3)
    assert (keys(server), len(server.applied)) == ("ababab", 1)


def test_a_400_keeps_its_key_until_an_open_request_is_resolved(server: StripeServer, log: EffectLog) -> None:
    server.fails, server.loses, task = 400, 1, paying()
    fails(task, 3)
    assert keys(server) == "aaa"
    server.fails = None
    log.sync.resolve(operation_id=record(log).operation_id, answer=NotApplied(), by="ann")
    failure(task)
    assert (task(), keys(server)) == ("re_1", "aaaab")


def with_fallback(
    pay: Callable[[], Any], cheques: list[int], caught: type[Exception] = stripe.StripeError
) -> Any:
    """Return a task that raises after a fallback which counts as harmless, so that its transfer is resent."""
    by_cheque = as_effect(lambda: cheques.append(1), key="cheque", destination=None, in_doubt="resend")

    def pay_somehow() -> None:
        try:
            pay()
        except caught:
            by_cheque()
            raise
        raise OSError("the shop's database is down")

    return as_task(pay_somehow)


@pytest.mark.parametrize("tries", [1, 2], ids=["before the repeat", "after the repeat"])
def test_no_new_key_pays_beside_a_fallback(tries: int, server: StripeServer, log: EffectLog) -> None:
    server.fails, cheques = 400, []
    task = with_fallback(as_effect(lambda: transfer(), retry=Retry(tries, delay=0)), cheques)
    failure(task)
    server.fails = None
    fails(task, 3)
    assert (keys(server), len(server.applied), cheques) == ("a" * 4 * tries, 0, [1])


def test_no_new_key_pays_beside_a_fallback_if_the_effects_key_is_an_enum(
    server: StripeServer, log: EffectLog
) -> None:
    key = enum.Enum("Key", {"PAY": "pay"}, type=str).PAY
    server.fails, cheques = 400, []
    task = with_fallback(as_effect(lambda: transfer(), key=lambda: key, retry=Retry(2, delay=0)), cheques)
    failure(task)
    server.fails = None
    fails(task, 3)
    assert (keys(server), len(server.applied), cheques) == ("a" * 8, 0, [1])


def test_an_earlier_decision_lets_no_new_key_pay_beside_a_fallback(
    server: StripeServer, log: EffectLog
) -> None:
    server.fails, server.loses, cheques = 400, 1, []
    task = with_fallback(as_effect(lambda: transfer(), in_doubt="hold"), cheques, stripe.InvalidRequestError)
    failure(task)
    log.sync.resolve(operation_id=record(log).operation_id, answer=NotApplied(), by="ann")
    server.fails = None
    fails(task, 2)
    assert (keys(server), len(server.applied), cheques) == ("aaa", 0, [1])
    assert "by ann before" in record(log).evidence


def test_a_fallback_takes_back_no_key_that_was_sent(server: StripeServer, log: EffectLog) -> None:
    def pay() -> str:
        server.fails, server.loses = (None, len(server.keys) == 2) if server.keys else (400, 0)
        return transfer()

    fails(with_fallback(as_effect(pay, retry=Retry(3, delay=0)), []), 2)
    assert (keys(server), len(server.applied)) == ("aabb", 1)


def test_a_fallback_takes_back_no_key_that_a_person_has_given(server: StripeServer, log: EffectLog) -> None:
    server.fails, task = 500, with_fallback(as_effect(lambda: transfer()), [])
    failure(task)
    log.sync.resolve(operation_id=record(log).operation_id, answer=NotApplied(new_operation=True), by="ann")
    failure(task)
    assert keys(server) == "ab"


def test_a_fallback_takes_back_no_key_that_a_contract_demands(server: StripeServer, log: EffectLog) -> None:
    bank = Destination("bank", failure_rule="new_key", settle=0)
    pay = as_effect(lambda: transfer(**request_options()), destination=bank, not_applied=stripe.StripeError)
    server.fails = 400
    fails(with_fallback(pay, []), 2)
    assert keys(server) == "ab"


async def test_a_transfer_beside_finished_ones_follows_the_top_up(
    server: StripeServer, terminal: Terminal
) -> None:
    paid = asyncio.Event()

    @effect(key="pay:{seller}", name=uuid.uuid4().hex, destination=CONTRACT)
    async def pay(seller: str) -> str:
        if seller == "ann":
            await paid.wait()
        return transfer(seller)

    async def pay_bob() -> None:
        await pay("bob")
        server.fails = None if paid.is_set() else 400
        paid.set()

    async def pay_all() -> None:
        await asyncio.gather(pay("ann"), pay_bob())

    task = as_task(pay_all)
    async with terminal.log():
        for _ in range(2):
            with pytest.raises(stripe.InvalidRequestError):
                await task()
        await task()
    assert (keys(server), len(server.applied)) == ("abbc", 2)


# --- A repeated 402 -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("options", [{}, {"final": stripe.CardError}])
def test_another_card_follows_a_decline_whose_first_answer_was_lost(
    options: Any, server: StripeServer, log: EffectLog, terminal: Terminal
) -> None:
    server.fails, server.loses, task = 402, 1, checkout(**options)
    assert isinstance(failure(task, "empty"), stripe.APIConnectionError)
    assert isinstance(declined := failure(task, "empty"), stripe.CardError)
    assert "Nothing was applied" in "".join([str(declined), *getattr(declined, "__notes__", ())])
    assert (log.sync.list_doubts(), terminal.inside("doctor").code) == ([], 0)
    server.fails = None
    assert (task("visa"), keys(server)) == ("re_1", "aab")


def test_the_task_catches_a_repeated_decline_as_final(server: StripeServer, log: EffectLog) -> None:
    pay = as_effect(lambda: transfer(), retry=Retry(3, delay=0))

    def order() -> str:
        try:
            return pay()
        except EffectFailed:
            return "declined"

    server.fails, server.loses = 402, 1
    assert (as_task(order)(), keys(server)) == ("declined", "aa")


@pytest.mark.parametrize("options", [{}, {"final": stripe.CardError}])
def test_a_fresh_402_frees_no_other_card(options: Any, server: StripeServer, log: EffectLog) -> None:
    server.refusals, server.loses, task = [None, 402], 1, checkout(**options)
    failure(task, "visa"), failure(task, "visa")
    assert isinstance(failure(task, "amex"), EffectConflict)
    assert (keys(server), len(server.applied)) == ("aa", 1)


def test_a_plain_not_applied_frees_no_other_card(server: StripeServer, log: EffectLog) -> None:
    server.loses, task = 1, checkout()
    failure(task, "visa")
    log.sync.resolve(operation_id=record(log).operation_id, answer=NotApplied(), by="ann")  # A wrong answer.
    assert isinstance(failure(task, "amex"), EffectConflict)
    assert (task("visa"), keys(server), len(server.applied)) == ("re_1", "aa", 1)


@pytest.mark.parametrize("options", [{}, {"final": stripe.CardError}])
def test_a_repeated_decline_after_a_write_stays_in_doubt(
    options: Any, server: StripeServer, log: EffectLog
) -> None:
    def pay(card: str) -> None:
        server.fails = None
        stripe.Charge.create(amount=1)
        server.fails, server.loses = 402, len(server.keys) == 1
        transfer(card)

    paid = as_effect(pay, **options)
    task = as_task(lambda card: paid(card), ignore="card")
    failure(task, "empty"), failure(task, "empty")
    assert isinstance(failure(task, "visa"), EffectConflict)
    assert (keys(server), record(log).in_doubt) == ("abab", True)


@pytest.mark.parametrize("status", [402, 500])
def test_a_write_that_the_resend_skips_is_not_forgotten(
    status: int, server: StripeServer, log: EffectLog
) -> None:
    def pay(card: str) -> None:
        if not server.applied:
            stripe.Charge.create(amount=1, source="store credit")
        server.fails = status
        transfer(card)

    paid = as_effect(pay)
    task = as_task(lambda card: paid(card), ignore="card")
    failure(task, "empty"), failure(task, "empty")
    assert "--new-operation" not in record(log).error.message
    assert isinstance(failure(task, "visa"), EffectConflict)
    assert (keys(server), record(log).in_doubt) == ("abb", True)


def test_a_repeated_decline_of_one_card_says_nothing_of_the_next(
    server: StripeServer, log: EffectLog
) -> None:
    saved = ["empty", "visa"]

    def pay(day: str) -> None:
        for card in saved[:-1]:
            with suppress(stripe.CardError):
                transfer(card)
        server.loses = len(saved) - 1
        transfer(saved[-1])

    paid = as_effect(pay)
    server.refusals, task = [402], as_task(lambda day: paid(day), ignore="day")
    failure(task, "monday")
    saved.remove("visa")  # It has paid, but its answer was lost.
    failure(task, "monday")
    assert isinstance(failure(task, "tuesday"), EffectConflict)
    assert (keys(server), len(server.applied)) == ("aba", 1)


@pytest.mark.slow
def test_a_repeated_decline_is_final_after_a_kill(server: StripeServer, tmp_path: Path) -> None:
    server.fails = 402
    assert shop(server, tmp_path, "now checkout killed").returncode != 0
    assert shop(server, tmp_path, "now checkout killed").stdout == "CardError\n"
    server.fails = None
    assert (shop(server, tmp_path, "now checkout visa").stdout, keys(server)) == ("re_1\n", "aab")


# --- A repeated 500 -----------------------------------------------------------------------------------------


def logged_answers(caplog: pytest.LogCaptureFixture) -> list[list[str]]:
    """Return the arguments of each command in the latest line about a repeated error."""
    line = [message for message in caplog.messages if "Stripe repeats" in message][-1]
    commands = re.findall(r"'effectlog (resolve .*?)'(?:\.|$)", line)
    return [shlex.split(one.replace("JSON", """'"found"'""").replace("YOU", "ann")) for one in commands]


@pytest.mark.parametrize(("answer", "result", "sent"), [(0, "found", "aaa"), (1, "re_1", "aaab")])
def test_either_logged_answer_ends_a_stored_500(
    answer: int, result: str, sent: str, server: StripeServer, log: EffectLog, terminal: Terminal, caplog
) -> None:
    server.fails, task = 500, paying()
    failure(task)
    assert "Stripe repeats" not in caplog.text
    assert "call the task again" in caplog.messages[-1]
    server.fails = None
    for _ in range(2):
        error = failure(task)
        assert isinstance(error, stripe.APIError)
        for said in (caplog.messages[-1], "".join([str(error), *getattr(error, "__notes__", ())])):
            assert "Check at the destination" in said
            assert "call the task again" not in said
    assert "effect 'pay' raised" in caplog.messages[-1]
    shown = " ".join(terminal.inside("doubts").out.split())
    assert "and the effect has applied nothing else: resolve --not-applied --new-operation" in shown
    assert terminal.inside(*logged_answers(caplog)[answer]).code == 0
    assert (task(), keys(server)) == (result, sent)


def test_a_plain_not_applied_leads_back_to_the_advice(server: StripeServer, log: EffectLog, caplog) -> None:
    server.fails, task = 500, paying(in_doubt="hold")
    failure(task)
    log.sync.resolve(operation_id=record(log).operation_id, answer=NotApplied(), by="ann")
    assert isinstance(failure(task), RunHeld)
    assert (len(logged_answers(caplog)), record(log).in_doubt, keys(server)) == (2, True, "aa")


def test_no_new_key_is_advised_after_a_write(
    server: StripeServer, log: EffectLog, terminal: Terminal, caplog
) -> None:
    def pay() -> str:
        server.fails = None
        stripe.Charge.create(amount=1)
        server.fails = 500
        return transfer()

    fails(task := paying(pay), 2)
    (answer,) = logged_answers(caplog)
    assert "--new-operation" not in record(log).error.message
    assert terminal.inside(*answer).code == 0
    assert (task(), keys(server), len(server.applied)) == ("found", "abab", 1)


@allows("caught-doubt")
def test_a_task_that_catches_a_repeated_500_is_not_held(server: StripeServer, log: EffectLog) -> None:
    pay = as_effect(lambda: transfer())

    def order() -> str:
        for _ in range(3):
            with suppress(stripe.APIError):
                return pay()
        return "gave up"

    server.fails = 500
    assert (as_task(order)(), keys(server), record(log).in_doubt) == ("gave up", "aaa", True)


@allows("caught-doubt")
def test_a_repeated_500_stays_in_doubt_although_the_task_has_gone_on(
    server: StripeServer, log: EffectLog
) -> None:
    pay = as_effect(lambda: transfer(), retry=Retry(2, delay=0))
    note = as_effect(lambda: None, key="note", destination=None, in_doubt="resend")

    def order() -> None:
        with suppress(stripe.APIError):
            pay()
        note()

    server.fails = 500
    as_task(order)()
    assert (keys(server), record(log).in_doubt, record(log).followed_by) == ("aa", True, "effect 'note'")


def test_a_500_of_v2_gets_no_such_advice(server: StripeServer, log: EffectLog, caplog) -> None:
    server.fails = 500
    fails(paying(destination=STRIPE_V2.replace(settle=0)), 2)
    assert "Stripe repeats" not in caplog.text


def test_a_repeated_500_frees_no_other_card(server: StripeServer, log: EffectLog) -> None:
    server.fails, task = 500, checkout()
    for _ in range(3):
        failure(task, "visa")
    assert isinstance(failure(task, "amex"), EffectConflict)
    assert keys(server) == "aaa"


@pytest.mark.parametrize(("settle", "payments"), [(0, 2), (300, 1)])
def test_a_look_up_that_changes_the_key_waits_for_a_late_payment(
    settle: int, payments: int, server: StripeServer, log: EffectLog
) -> None:
    def find() -> Applied | NotApplied:
        if server.applied:
            return Applied("late")
        server.fails, server.applied[server.keys[0]] = None, ("", b"")  # It lands just after the search.
        return NotApplied(new_operation=True)

    server.fails = 500
    pay = as_effect(lambda: transfer(), destination=STRIPE.replace(settle=settle), in_doubt=find)
    as_task(lambda: pay(), retry=Retry(delay=0))()
    assert len(server.applied) == payments


# --- Runs that 0.5 has begun --------------------------------------------------------------------------------

DOWN, DECLINED, EMPTY = "APIConnectionError", "CardError", "InvalidRequestError"


@pytest.mark.history
@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "lost", "calls", "sent"),
    [
        (400, 0, f"0.5 plain: {EMPTY}, now plain: {EMPTY}, now plain: re_1, now plain: re_1", "aab"),
        (400, 0, f"0.5 ledger: {EMPTY}, now ledger: {EMPTY}, now ledger: {EMPTY}", "aaa"),
        (402, 1, f"0.5 checkout x: {DOWN}, now checkout x: {DECLINED}, now checkout y: EffectConflict", "aa"),
        (500, 0, "now catches: gave up", "aaa"),
        (500, 0, "0.5 plain: APIError, now plain: APIError, now plain: APIError", "aaa"),
    ],
)
def test_a_begun_run_keeps_its_keys(
    error: int, lost: int, calls: str, sent: str, server: StripeServer, tmp_path: Path
) -> None:
    server.fails, server.loses = error, lost
    for call, expected in (one.split(": ") for one in calls.split(", ")):
        done = shop(server, tmp_path, call)
        assert done.stdout == f"{expected}\n", (call, done.stderr)
        server.fails = None
    assert keys(server) == sent
