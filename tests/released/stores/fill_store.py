"""Fills a store with all that the build on PYTHONPATH can store, and writes down what that build reads in it.

``make_store.py`` runs it as ``fill_store.py STORE EXPECTED``. What a new format can hold is added here, and its
tasks in ``compat_app.py``.
"""

from __future__ import annotations

import gzip
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import compat_app as app
from opentelemetry.trace import NonRecordingSpan, SpanContext, use_span
from support.crash_harness import stop_between_writes
from support.released_stores import contents, requests

from effectlog import Applied, EffectLog, NotApplied, RunFailed

if TYPE_CHECKING:
    from effectlog.sync import SyncLog, SyncRun

STORE, EXPECTED = sys.argv[1], Path(sys.argv[2])
PATIENCE = 60.0
LATE = ("late", "late-decided")
QUESTIONS = ("asked", "asked-again", "approved", "approved-last", "rejected", "rejected-last")
OTHER_WAYS = ("other-effect", "other-run", "diverged")
INTERRUPTED = {
    "killed-charge": app.buy_and_charge,
    "killed-cancelled": app.buy_and_charge,
    "killed-wire": app.buy_and_wire,
    "killed-transfer": app.buy_and_transfer,
    "killed-fallback": app.falls_back_and_is_killed,
}
UNDER_DEFAULTS = {
    app.falls_back: ("over-waiting", "over-held", "over-failed", "over-retried"),
    app.falls_back_carefully: ("careful-waiting", "careful-held", "careful-failed", "careful-retried"),
    app.will_diverge: ("refunded-failed", "refunded-retried"),
    app.returns_early: ("unmailed-failed", "unmailed-retried"),
    app.charges_barely: ("bare-failed", "bare-retried", "bare-unsent-failed", "bare-bug-failed"),
    app.charges_once: ("bare-once-failed", "bare-once-bug-retried"),
    app.charges_patiently: ("bare-held",),
    app.pays_with_two_logins: ("logins-failed",),
    app.goes_on_from_a_doubt: ("bare-waiting",),
    app.is_declined_after_a_doubt: ("declined-late-held",),
    app.counts_failures: ("counted-held", "counted-runs-held"),
    app.groups_failures: ("grouped-failed", "grouped-retried"),
    app.goes_astray: ("astray-waiting",),
    app.stops_tracking: ("untracked-waiting",),
    app.has_its_argument_written: ("written-waiting", "written-held"),
    app.quotes_a_secret: ("concealed-waiting",),
    app.tells_of_its_hold: ("told-held",),
    app.bills: ("chosen-failed",),
}
"""The last word of an order is the state in which it is left. A retried run has failed before."""
OF_A_TENANT = ("acme-waiting", "acme-held", "acme-failed", "acme-retried")
BY_STATE = [*OF_A_TENANT, *(order for orders in UNDER_DEFAULTS.values() for order in orders)]


def until(holds: Callable[[], object]) -> None:
    begun = time.monotonic()
    while not holds():
        assert time.monotonic() - begun < PATIENCE, "it did not happen in time"
        time.sleep(0.02)


def command(*arguments: str, **variables: str) -> subprocess.Popen[bytes]:
    program = [sys.executable, "-m", "effectlog", *arguments, "--store", STORE]
    return subprocess.Popen(program, env=os.environ | variables)


@contextmanager
def worker(name: str, **variables: str) -> Iterator[subprocess.Popen[bytes]]:
    """A worker with a short lease; it is killed where the block has not ended it."""
    process = command("worker", "compat_app", "--name", name, "--lease", "3", "--drain", "0", **variables)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


class Runs:
    """The runs by their orders, which are their idempotency keys, too."""

    def __init__(self) -> None:
        self._runs: dict[str, SyncRun[Any]] = {}

    def enqueue(self, log: SyncLog, task: Any, order: str, *arguments: Any, **options: Any) -> None:
        keyed = task.with_options(idempotency_key=order, correlation_id=f"№ {order}", **options)
        self._runs[order] = log.enqueue(keyed, order, *arguments)

    def __getitem__(self, order: str) -> SyncRun[Any]:
        return self._runs[order]

    def reach(self, state: str, *orders: str) -> None:
        until(lambda: all(self[order].record().state == state for order in orders))

    def have_requested(self, *orders: str) -> None:
        """Wait until each of the runs is inside of its second effect."""
        until(lambda: all(len(self[order].record().effects) == 2 for order in orders))
        sent = {effect.key for order in orders for effect in self[order].record().effects}
        until(lambda: sent <= {what for what, _ in requests(app.LEDGER)})

    def answer(self, order: str, value: object) -> None:
        self[order].send(app.answer.key(order), value, by="Ada", evidence="Brief")


runs = Runs()


def begin_without_a_secret(log: SyncLog) -> None:
    """Make runs of the time before ``fingerprint_secret`` was set, and before a task was renamed."""
    runs.enqueue(log, app.buy, "purged")
    runs.enqueue(log, app.buy, "erased")
    runs.enqueue(log, app.lingers, "released")
    with worker("first") as first:
        runs.reach("succeeded", "purged", "erased")
        log.erase(run_ids=[runs["erased"].id])
        log.purge(0, keep_keys=0)
        runs.enqueue(log, app.buy, "kept")
        runs.reach("succeeded", "kept")
        runs.enqueue(log, app.fails_after_its_child, "outlived")
        runs.reach("failed", "outlived")
        runs.reach("running", "released")
        first.terminate()
        first.wait()
    log.purge(0, "succeeded", keep_keys=app.LONG)
    placed = json.dumps([{"id": "renamed", "lines": [], "placed": "2026-01-01T00:00:00Z"}])
    renamed = command("enqueue", "compat_app:invoice", placed, "--key", "renamed", COMPAT_BEFORE_RENAMING="1")
    assert renamed.wait() == 0
    with suppress(ValueError):  # A plain call needs this log to be the only one.
        app.fails("called")
    runs.enqueue(log, app.waits_for_an_answer, "unsealed")
    for order in LATE:
        runs.enqueue(log, app.buy_and_wire, order)


def let_late_answers_come(log: SyncLog, stopped: subprocess.Popen[bytes]) -> None:
    """Wake a worker that was stopped inside of its requests, after another one has taken them over."""
    runs.reach("held", *LATE)
    resolve(log, "late-decided", NotApplied())
    stopped.terminate()
    stopped.send_signal(signal.SIGCONT)
    stopped.wait()
    runs.reach("succeeded", *LATE)


def resolve(log: SyncLog, order: str, answer: Applied | NotApplied) -> None:
    log.resolve(runs[order].id, f"wire:{order}", answer, by="Ada", evidence="Kontoauszug 7")


def enqueue_all(log: SyncLog) -> None:
    """Enqueue what a worker brings to its end, or as far as it gets."""
    values = app.all_values.with_options(idempotency_key="values")
    log.enqueue(values, app.ORDER, "x" * 100_000, app.VALUES[:-1], until=app.VALUES[20])
    log.emit("order.placed", app.ORDER, idempotency_key="event-1")
    runs.enqueue(log, app.buy, "bought", 1999)
    runs.enqueue(log, app.declined, "declined")
    runs.enqueue(log, app.tries_again_in_years, "later")
    runs.enqueue(log, app.takes_too_long, "timed-out")
    runs.enqueue(log, app.parent, "family", 2)
    runs.enqueue(log, app.buy_and_transfer, "asked-bank")
    runs.enqueue(log, app.sleeps, "slept", 0.1)
    runs.enqueue(log, app.sleeps, "asleep", app.LONG.total_seconds())
    runs.enqueue(log, app.asks_in_time, "expired")
    runs.enqueue(log, app.is_put_off, "put-off")
    runs.enqueue(log, app.mislays, "mislaid")
    runs.enqueue(log, app.does_without_a_child, "childless")
    runs.enqueue(log, app.books, "undoable")
    runs.enqueue(log, app.books_all_or_nothing, "undone")
    runs.enqueue(log, app.shares, "shared", ["quick"])
    runs.enqueue(log, app.shares, "sharing", ["quick", "slow-1", "slow-2"])
    runs.enqueue(log, app.later_values, "later-values", app.LATER_VALUES)
    token = app.tenant.set("acme")
    runs.enqueue(log, app.keeps_codes, "acme")
    for order in OF_A_TENANT:
        runs.enqueue(log, app.serves_a_tenant, order)
    app.tenant.reset(token)
    log.pause_destination(app.PAUSED_BANK, by="Ada")
    for order in QUESTIONS:
        runs.enqueue(log, app.asks, order, 11)
    for task, orders in {
        app.fails: ("failed", "retried", "closed"),
        app.buy_and_wire: ("held", "held-applied", "held-not", "held-anew"),
        app.waits_for_an_answer: ("answered", "answered-last", "unanswered", "answered-wrongly"),
        app.waits_within: ("within", "too-late"),
        app.waits_for_a_child: ("parent", "bereaved"),
        app.trickles: ("trickle-1", "trickle-2", "trickle-3"),
        app.meets_a_pause: ("paused", "down-1", "down-2"),
        app.fails_over: ("failed-over", "all-down"),
        app.collects: ("collected",),
        app.keeps_its_order: ("line-1", "line-2", "line-3"),
        app.keeps_a_status: ("not-found",),
        app.mails_patiently: ("copied", "hurried"),
        app.diverges: OTHER_WAYS,
        **UNDER_DEFAULTS,
    }.items():
        for order in orders:
            runs.enqueue(log, task, order)


def help_the_worker(log: SyncLog) -> None:
    """Answer, decide and cancel while a worker goes on with the runs."""
    runs.answer("answered", {"name": "Lampe", "cents": 3})
    runs.answer("within", {"name": "Lampe", "cents": 3})
    runs.answer("answered-wrongly", {"wrong": True})
    runs.reach("held", *QUESTIONS, *OTHER_WAYS)
    log.approve(runs["diverged"].id, "provider:diverged/b", by="Ada")
    log.approve(runs["approved"].id, "payout:approved", by="Ada")
    log.reject(runs["rejected"].id, "payout:rejected", by="Ada", reason="zu teuer")
    runs["asked-again"].cancel()
    runs["asked-again"].retry()
    runs.reach("waiting", "bereaved")
    child = log.find_run(app.buy_and_wire, "bereaved/child")
    until(lambda: child.record().state == "held")
    child.cancel()
    runs.reach(
        "succeeded", "answered", "within", "approved", "rejected", "expired", "slept", "family", "childless"
    )
    runs.reach("failed", "failed", "retried", "answered-wrongly", "bereaved", "timed-out", "mislaid")
    runs.reach("held", "asked-again", "held", "held-applied", "held-not", "held-anew")
    runs.reach("waiting", "answered-last", "unanswered", "asleep", "asked-bank", "parent")
    runs.reach("failed", "undoable", "undone", "down-1", "down-2", "all-down", "collected")
    until(lambda: log.list_runs(parent_id=runs["undone"].id, state="succeeded"))
    runs.reach("succeeded", "shared", "copied")
    until(lambda: (error := runs["hurried"].record().error) and "not sent again yet" in error.message)
    runs.reach("waiting", "sharing", "later-values", "paused", "failed-over", "diverged")
    runs.reach("waiting", "line-1", "line-2", "line-3", "not-found")
    until(lambda: (waiting := runs["acme"].record().waiting) and waiting.kind == "signal")
    until(lambda: len(log.list_runs(state="waiting", task=app.trickles)) == 2)
    until(lambda: runs["put-off"].record().error)
    until(lambda: "over" in {mark.kind for mark in runs["too-late"].record().marks})
    until(lambda: any(schedule.last_run for schedule in log.list_schedules()))
    for order in BY_STATE:
        runs.reach(order.rpartition("-")[2].replace("retried", "failed"), order)
    runs.enqueue(log, app.charges_patiently, "bare-unsent-patient")
    until(
        lambda: (
            (error := runs["bare-unsent-patient"].record().error) and "not sent again yet" in error.message
        )
    )


def interrupt_payments(log: SyncLog) -> None:
    """Bring the worker, which is killed next, into the middle of some payments and of an undo; cancel one."""
    runs.enqueue(log, app.books_all_or_nothing, "killed-undo")
    for order, task in INTERRUPTED.items():
        runs.enqueue(log, task, order)
    runs.enqueue(log, app.charges_barely, "killed-bare")
    runs.have_requested(*INTERRUPTED)
    until(lambda: "bare:killed-bare" in dict(requests(app.LEDGER)))
    until(lambda: any(what.startswith("cancel:killed-undo flight") for what, _ in requests(app.LEDGER)))
    runs["killed-cancelled"].cancel(force=True)


def leave_the_rest(log: SyncLog) -> None:
    """Change runs and make others, with which no worker of this build goes on."""
    resolve(log, "held-applied", Applied("by hand"))
    resolve(log, "held-not", NotApplied())
    resolve(log, "held-anew", NotApplied(new_operation=True))
    runs.answer("answered-last", {"name": "Lampe", "cents": 3})
    runs["held"].send("asked by no run", "unused", by="Ada")
    log.approve(runs["approved-last"].id, "payout:approved-last", by="Ada")
    log.reject(runs["rejected-last"].id, "payout:rejected-last", by="Ada", reason="zu teuer")
    for order in ("retried", *(one for one in BY_STATE if one.endswith("retried"))):
        runs[order].retry()
    assert command("retry", "--now", runs["hurried"].id).wait() == 0
    runs.reach("failed", "closed")
    log.cancel_runs(state="failed", idempotency_key="closed")
    log.pause(app.paused_one)
    runs.enqueue(log, app.buy, "fresh", 12)
    runs.enqueue(log, app.buy, "delayed", 13, at=datetime(2046, 1, 1, tzinfo=UTC))
    runs.enqueue(log, app.buy, "cancelled")
    runs["cancelled"].cancel()
    for order in ("one-1", "one-2", "one-3"):
        runs.enqueue(log, app.one_at_a_time, order)
    for order, customer in {"customer-a-1": "a", "customer-a-2": "a", "customer-b": "b"}.items():
        runs.enqueue(log, app.one_a_customer, order, customer)
    log.enqueue_many(app.buy, [(f"many-{number}", number) for number in range(5)])
    log.emit("order.placed", app.ORDER, idempotency_key="event-2")
    for order, second in {"lent-declined": "expired too", "lent-doubt": "slow", "lent-paid": "good"}.items():
        for card in ("expired", second):
            with suppress(RunFailed):
                log.run(app.pays_by_card, order, card)


def main() -> None:
    span = NonRecordingSpan(SpanContext(trace_id=7, span_id=7, is_remote=False))
    with use_span(span), EffectLog(STORE) as unsealed:
        begin_without_a_secret(unsealed.sync)
        with worker("stopped") as stopped, EffectLog(STORE, fingerprint_secret=app.SECRET) as opened:
            runs.have_requested(*LATE)
            if "://" in STORE:
                stopped.send_signal(signal.SIGSTOP)
            else:
                stop_between_writes(stopped.pid, STORE)
            log = opened.sync
            with worker("killed", EFFECTLOG_FINGERPRINT_SECRET=app.SECRET):
                let_late_answers_come(log, stopped)
                enqueue_all(log)
                help_the_worker(log)
                interrupt_payments(log)
            leave_the_rest(log)
            expected = json.dumps(contents(log), ensure_ascii=False, sort_keys=True)
    EXPECTED.write_bytes(gzip.compress(expected.encode(), mtime=0))


if __name__ == "__main__":
    main()
