"""Danger: 6eef58e knows neither ``once`` nor ``undo``, and misreads, repeats or purges what they stored.
Or 23a7a89, which knows both, stores them in another way than today's build.

Each build has one process for the whole story, because starting them takes longer than the story does.
"""

from __future__ import annotations

import json
import os
import sqlite3
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import psycopg
import pytest
from support.polling import eventually_sync
from support.released_builds import SECOND, THIRD, environment_of

from effectlog import EffectLog, RunRecord

PROGRAM = Path(__file__).with_name("rolled_trips.py")
PATIENCE = 30
ARGUMENTS = "mark_key LIKE 'undo:%'"
"""Selects the marks that hold the arguments of undos."""


class Build:
    """The desk of one build."""

    def __init__(self, store: str, folder: Path, environment: dict[str, str], running: ExitStack) -> None:
        self._desk = subprocess.Popen(
            [sys.executable, PROGRAM, store],
            cwd=folder,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        running.callback(self._desk.communicate)
        running.callback(self._desk.kill)

    def _ask(self, *words: Any) -> Any:
        assert self._desk.stdin is not None
        assert self._desk.stdout is not None
        print(json.dumps(words), file=self._desk.stdin, flush=True)
        return json.loads(self._desk.stdout.readline())

    def enqueue(self, task: str, key: str, *arguments: Any) -> str:
        return self._ask("enqueue", task, key, *arguments)

    def command(self, *words: str, status: int = 0) -> str:
        found, output = self._ask("command", *words)
        assert found == status, output
        return output

    @contextmanager
    def working(self, *tasks: str) -> Iterator[None]:
        """Have a worker for these tasks, or else for all."""
        self._ask("work", *tasks)
        yield
        self._ask("rest")


class Agency:
    """One store with both builds at it."""

    def __init__(self, store: str, commit: str, folder: Path, running: ExitStack) -> None:
        self._store, self._folder = store, folder
        self.earlier = Build(store, folder, environment_of(commit), running)
        self.earlier.command("migrate")  # The store is of its time.
        self.today = Build(store, folder, dict(os.environ), running)
        self.log = running.enter_context(EffectLog(store)).sync

    def record(self, run_id: str) -> RunRecord:
        return self.log.get_run(run_id).record()

    def reach(self, state: str, *run_ids: str) -> None:
        eventually_sync(
            lambda: [self.record(run_id) for run_id in run_ids],
            lambda records: all(record.state == state for record in records),
            timeout=PATIENCE,
        )

    def go(self, *run_ids: str) -> None:
        for run_id in run_ids:
            self.log.send(run_id, "go", "now", by="ann")

    def undo_of(self, run_id: str) -> str:
        (undo,) = self.log.list_runs(parent_id=run_id)
        return undo.id

    def refund_of(self, order: str) -> str:
        return self.log.find_run("refund", order).id

    def lines(self, file: str) -> list[str]:
        return (self._folder / file).read_text().splitlines()

    def requests(self, who: str) -> list[str]:
        return [line.removeprefix(f"{who}: ") for line in self.lines("ledger") if line.startswith(f"{who}: ")]

    def named_in(self, table: str, where: str = "TRUE") -> set[str]:
        """Return the ids of the runs that have such rows. No public function shows those of a purged run."""
        if self._store.startswith("postgresql:"):
            with psycopg.connect(self._store) as postgres:
                rows = postgres.execute(f"SELECT run_id FROM effectlog.{table} WHERE {where}").fetchall()
        else:
            with closing(sqlite3.connect(self._store)) as sqlite:
                rows = sqlite.execute(f"SELECT run_id FROM effectlog_{table} WHERE {where}").fetchall()
        return {str(run_id) for (run_id,) in rows}


@pytest.fixture
def agency(not_yet_made: str, commit: str, tmp_path: Path) -> Iterator[Agency]:
    with ExitStack() as running:
        yield Agency(not_yet_made, commit, tmp_path, running)


@pytest.mark.slow
@pytest.mark.paced
@pytest.mark.gate_runs("sqlite-*")
@pytest.mark.parametrize("commit", [SECOND])
def test_both_builds_share_a_store_with_once_and_undo(agency: Agency) -> None:
    for chapter in (
        share_the_runs_of_once,
        undo_what_the_earlier_build_booked,
        leave_an_undo_to_the_earlier_build,
        retry_an_undone_run,
        read_and_purge,
    ):
        chapter(agency)
    assert set(Counter(agency.lines("ledger")).values()) == {1}


@pytest.mark.slow
@pytest.mark.gate_runs("postgres-*")
@pytest.mark.parametrize("commit", [THIRD])
def test_a_build_that_knows_both_finishes_what_the_other_began(agency: Agency) -> None:
    for who, first, second in (("ann", agency.earlier, agency.today), ("bob", agency.today, agency.earlier)):
        order = f"lamp of {who}"
        with first.working():
            trip, talk = first.enqueue("trip", who), first.enqueue("talk", f"{who} talks", [order])
            agency.reach("waiting", trip, talk)
        agency.go(trip, agency.refund_of(order))
        with second.working():
            again = second.enqueue("talk", f"{who} asks again", [order])
            agency.reach("failed", trip)
            agency.reach("succeeded", talk, again, agency.undo_of(trip))
        assert agency.requests(who) == [
            "book flight",
            "book hotel",
            "cancel hotel by HOTEL",
            "cancel flight by FLIGHT",
        ]
        assert agency.requests(order) == ["label", "refund"]


def share_the_runs_of_once(agency: Agency) -> None:
    """Either build finishes the runs that the other one's callers wait for, and wakes those callers."""
    earlier, today = agency.earlier, agency.today
    with earlier.working("talk"):
        old = earlier.enqueue("talk", "old", ["lamp"])
        agency.reach("waiting", old)
    lamp = agency.refund_of("lamp")
    with today.working("chat"):  # No worker knows the refund, so only its new caller can begin it.
        unattended = today.enqueue("chat", "unattended", "lamp")
        agency.reach("waiting", lamp)
        with today.working("talk", "refund"):
            one = today.enqueue("talk", "one", ["desk"])
            several = today.enqueue("talk", "several", ["sofa", "rug"])
            agency.reach("waiting", unattended, one, several)
    desk, sofa, rug = map(agency.refund_of, ("desk", "sofa", "rug"))
    # The two that have no time to look again go on only if somebody wakes them.
    waits = [agency.record(caller).waiting for caller in (unattended, one, several)]
    assert [wait is not None and wait.until is None for wait in waits] == [False, True, True]
    for caller in (unattended, several):
        assert "waiting" in earlier.command("show", caller)

    with earlier.working("refund"):
        agency.go(desk, sofa)
        agency.reach("succeeded", desk, sofa)
        agency.reach("pending", one)
        agency.go(rug)  # Today's build would wake the caller for either run, and that one for both.
        agency.reach("pending", several)
    with today.working("talk"):
        agency.reach("succeeded", one, several)
    with today.working("refund"):
        agency.go(lamp)
        agency.reach("pending", old)
    with earlier.working():  # Its code has no ``once``, and finds the run by the same key.
        agency.reach("succeeded", unattended, old)

    results = [agency.record(caller).result for caller in (old, unattended, one, several)]
    assert results == [["LAMP: REFUND"], ["LAMP: REFUND"], ["DESK: REFUND"], ["SOFA: REFUND", "RUG: REFUND"]]
    for order in ("lamp", "desk", "sofa", "rug"):
        assert agency.requests(order) == ["label", "refund"]


def undo_what_the_earlier_build_booked(agency: Agency) -> None:
    """Its flight has no stored arguments, so a person cancels it. Today's hotel has them."""
    with agency.earlier.working():
        trip = agency.earlier.enqueue("trip", "mia")
        agency.reach("waiting", trip)
    agency.go(trip)
    with agency.today.working():
        agency.reach("failed", trip)
        undo = agency.undo_of(trip)
        agency.reach("held", undo)
        (question,) = agency.log.list_questions()
        assert (question.run_id, question.effect_key) == (undo, "undo:book:flight")
        assert "Undo it by hand" in agency.earlier.command("questions")
        agency.earlier.command("approve", undo, question.effect_key, "--by", "ann")
        agency.reach("succeeded", undo)
    assert agency.requests("mia") == ["book flight", "book hotel", "cancel hotel by HOTEL"]


def leave_an_undo_to_the_earlier_build(agency: Agency) -> None:
    """It stays pending, and its run stays stored, until a worker of today is back."""
    earlier, today = agency.earlier, agency.today
    with today.working():
        trip = today.enqueue("trip", "ben")
        agency.reach("waiting", trip)
    today.command("cancel", trip, "--undo", "--by", "ann")
    undo = agency.undo_of(trip)
    with earlier.working():
        later = earlier.enqueue("refund", "later")  # The worker has passed the undo once it has begun this.
        agency.reach("waiting", later)
        for build in (earlier, today):
            said = " ".join(build.command("doctor", status=1).split())
            assert "1 pending run of undo:trip, and no live worker knows the task" in said
    assert (agency.record(undo).state, agency.record(undo).attempts) == ("pending", ())
    assert undo in earlier.command("show", trip, "--tree")
    earlier.command("purge", "--older-than", "0s", "--state", "cancelled")
    with today.working():
        agency.reach("succeeded", undo)
    assert agency.requests("ben") == ["book flight", "cancel flight by FLIGHT"]


def retry_an_undone_run(agency: Agency) -> None:
    """The earlier build doesn't refuse that, so today's worker does."""
    trip = agency.log.find_run("trip", "ben").id
    undo, begun = agency.undo_of(trip), agency.lines("begun")
    agency.go(trip)
    agency.earlier.command("retry", trip)
    with agency.today.working():
        agency.reach("failed", trip)
    error = agency.record(trip).error
    assert error is not None
    assert "its undo has begun" in error.message
    assert agency.lines("begun") == begun
    assert agency.undo_of(trip) == undo


def read_and_purge(agency: Agency) -> None:
    """The earlier build lists every run, and purges all of a run unless its undo is under way."""
    earlier, today = agency.earlier, agency.today
    with today.working():
        not_undone, being_undone = today.enqueue("stay", "eva"), today.enqueue("stay", "tom")
        agency.reach("failed", not_undone, being_undone)
        today.command("undo", being_undone, "--by", "ann")
        undo = agency.undo_of(being_undone)
        agency.reach("held", undo)
    stored = {run.id: run.state for run in agency.log.list_runs()}
    assert {run["id"]: run["state"] for run in json.loads(earlier.command("runs", "--json"))} == stored
    undone = {agency.log.find_run("trip", who).id for who in ("mia", "ben")}
    for run_id in (*undone, not_undone, being_undone, undo, agency.log.find_run("talk", "several").id):
        assert run_id in earlier.command("show", run_id)
    assert json.loads(earlier.command("doubts", "--json")) == []  # The arguments are marks of that kind.

    assert agency.named_in("marks", ARGUMENTS) == {*undone, not_undone, being_undone}
    earlier.command("purge", "--older-than", "0s")
    left = {being_undone, undo, agency.refund_of("later")}
    assert {run.id for run in agency.log.list_runs()} == left
    assert agency.named_in("marks", ARGUMENTS) == {being_undone}
    assert agency.named_in("marks") <= left
    assert agency.named_in("waits") == {undo}

    earlier.command("approve", undo, "undo:deposit", "--by", "ann")
    with today.working():
        agency.reach("succeeded", undo)
    assert agency.requests("tom") == ["deposit", "give back"]
    earlier.command("purge", "--older-than", "0s")
    assert [run.idempotency_key for run in agency.log.list_runs()] == ["later"]
    assert agency.named_in("marks") | agency.named_in("waits") == set()
