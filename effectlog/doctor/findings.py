"""Derives the problems that need an operator from the collected health data.

Every problem message says what to do. Conditions that workers handle automatically are not reported.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from effectlog.doctor.strangers import foreign_lock_problems
from effectlog.model import RunState
from effectlog.printable import counted, moment, sent_by_retry, shell_word, size, span

if TYPE_CHECKING:
    from collections.abc import Sequence

    from effectlog.doctor.facts import Health, PendingFacts, WorkerFacts
    from effectlog.model import RunSummary

_LATE = 60.0
"""Seconds that a run may be overdue before it is reported."""
_TOO_LATE = 600.0
"""Seconds that a due run may wait for a slot before it is reported, as in the alert in docs/deployment.md."""
_HANGS = (
    "'effectlog runs --state running' says since when each run has been running. If a run hangs, "
    "'effectlog cancel RUN --force' ends it and leaves its request in doubt; restart its worker to stop "
    "code that never returns. If no run hangs, start more workers or raise the concurrency"
)
_OLD_DOUBT = 3600.0
"""Seconds after which a doubt is reported, because the next attempt is then unlikely to resolve it."""
_MANY = 5
"""The number of doubts from which the report suggests the bulk commands."""
_NAMED = 3
"""Maximum number of tasks named in one message."""
_UNKNOWN = "no live worker knows the task: start one that imports it, or give the renamed task aliases="
_LARGE_WAL = 256 * 1024 * 1024
_STEPPED = 60.0
"""If a worker's report is more than this many seconds in the future, a clock is assumed to have moved back.
"""


def problems(found: Health, now: float, since: str = "7d") -> list[str]:
    """Return the problems that need an operator, most urgent first.

    ``now`` is the store's wall-clock time. ``since`` is the maximum age of dead letters, such as ``7d``.
    """
    noted = [
        _held(found),
        _stuck(found),
        about_unreadable(found.unreadable),
        _dead_letters(found, since),
        _ring(found),
    ]
    noted += (
        [_pending(row, found, now) for row in found.pending] if found.working else [_unserved(found, now)]
    )
    noted += [_worker(worker, found, now) for worker in found.alive]
    noted += [_waiting(task, count, found) for task, count in found.unserved_waits.items()]
    noted += [_schedule(task) for task in found.unserved_schedules]
    noted += [_schedule_ahead(task) for task in found.schedules_ahead]
    noted += [_wal(found), _doubt(found, now), *foreign_lock_problems(found.store)]
    noted += [_transaction(row) for row in found.store.get("open_transactions", [])]
    return [problem for problem in noted if problem]


def _held(found: Health) -> str:
    count = found.states.get(RunState.HELD, 0)
    if not count:
        return ""
    lists = [f"'effectlog {name}'" for name in ("doubts", "questions") if getattr(found, name)]
    told = f"{counted(count, 'run')} held for a decision: "
    if lists:
        told += f"{' and '.join(lists)} {'list' if len(lists) > 1 else 'lists'} what to decide, "
    told += f"'effectlog show {shell_word(found.held[0])}' shows one of them"
    if found.doubts < _MANY:
        return told
    return f"{told}; after an outage, 'effectlog ask' and 'effectlog reconcile' resolve many doubts at once"


def _dead_letters(found: Health, since: str) -> str:
    count = sum(found.dead_letters.values())
    if not count:
        return ""
    tasks = ", ".join(f"{task} ({number})" for task, number in found.dead_letters.items())
    told = (
        f"{counted(count, 'dead letter')}: {tasks}: 'effectlog runs --state failed' shows why; fix the "
        f"cause, then 'effectlog retry --state failed --since {since}' tries them again: "
        f"{sent_by_retry(found.dead_in_doubt)}"
    )
    return told if found.aftermath is None else f"{told}. But look first: {found.aftermath}"


def _ring(found: Health) -> str:
    if not found.ring:
        return ""
    runs = ", ".join(found.ring)
    return f"runs {runs} wait for each other: 'effectlog cancel {found.ring[0]}' ends the deadlock"


def about_unreadable(runs: Sequence[RunSummary]) -> str:
    """Describe the runs whose stored data no worker could decode, or return "" if there are none."""
    if not runs:
        return ""
    run = runs[0]
    message = run.error.message if run.error else ""
    return (
        f"{counted(len(runs), 'pending run')} could not be read by any worker that tried, such as {run.id} "
        f"of {run.task}: {message}. Next try: {moment(run.due_at)}"
    )


def _doubt(found: Health, now: float) -> str:
    """Report doubts that no attempt is resolving, such as those of a cancelled run.

    Held runs and dead letters are reported separately.
    """
    if found.states.get(RunState.HELD) or found.dead_in_doubt:
        return ""
    if found.doubts:
        return f"{counted(found.doubts, 'effect')} in doubt of runs that have ended: 'effectlog doubts' lists what to decide"
    if found.oldest_doubt_at is None or (age := now - found.oldest_doubt_at.timestamp()) < _OLD_DOUBT:
        return ""
    return f"an effect has been in doubt for {span(age)}: 'effectlog doubts' says why"


def _stuck(found: Health) -> str:
    if not found.stuck or found.working:
        return ""  # A live worker takes over these runs automatically.
    lost = "1 run lost its owner" if len(found.stuck) == 1 else f"{len(found.stuck):,} runs lost their owners"
    return f"{lost} and {_no_worker(found)} to take over: start one"


def _no_worker(found: Health) -> str:
    return "no worker that is alive gives a sign of life" if found.alive else "no worker is alive"


def _unserved(found: Health, now: float) -> str:
    """Report the due runs of all tasks when no responsive worker exists."""
    due = [row for row in found.pending if row.due_at.timestamp() < now]
    if not due:
        return ""
    tasks = ", ".join(row.task for row in due[:_NAMED])
    if len(due) > _NAMED:
        tasks += f" and {counted(len(due) - _NAMED, 'other task')}"
    runs = counted(sum(row.count for row in due), "pending run")
    return f"{runs} of {tasks}, and {_no_worker(found)}: start one"


def _pending(row: PendingFacts, found: Health, now: float) -> str:
    what = f"{counted(row.count, 'pending run')} of {row.task}"
    if not row.known:
        if any(worker.silent and row.task in worker.tasks for worker in found.alive):
            return f"{what}, and no worker that knows it gives a sign of life: start one"
        return f"{what}, and {_UNKNOWN}"
    seconds = now - row.due_at.timestamp()
    late = f"{what} due for {span(seconds)}"
    if row.executing or _full(found):
        # A backlog caused by busy workers or the task's concurrency limit clears unless a run hangs.
        return f"{late}: {row.waits}; {_HANGS}" if seconds > _TOO_LATE and row.waits else ""
    return (
        f"{late}, and none is running, though a worker knows the task: restart that worker, because hung "
        "code may be occupying its slots"
        if _late(row, now)
        else ""
    )


def _waiting(task: str, count: int, found: Health) -> str:
    if not found.working:
        return ""  # Runs that need a worker now are pending, and are reported separately.
    return f"{counted(count, 'waiting run')} of {task}, and {_UNKNOWN}"


def _schedule(task: str) -> str:
    return (
        f"the schedule of {task} makes no runs, because no live worker declares the task: start one, or "
        f"'effectlog pause {shell_word(task)}'"
    )


def _schedule_ahead(task: str) -> str:
    return (
        f"the schedule of {task} has its next tick too late, perhaps because a clock ran ahead: 'effectlog "
        f"resume {shell_word(task)}' restarts it from now"
    )


def _worker(worker: WorkerFacts, found: Health, now: float) -> str:
    ahead = worker.reported_at.timestamp() - now
    if ahead > _STEPPED:
        return f"worker {worker.name} reported {span(ahead)} in the future: a wall clock was stepped back"
    if worker.silent:
        return _silent(worker, found, -ahead)
    if worker.cut_off:
        return (
            f"worker {worker.name} (pid {worker.pid} on {worker.host}) has no session with the server, so it "
            "claims no run and starts no effect: its log says why; free a connection for it "
            "(max_connections, its role's limit)"
        )
    waiting = any(row.task in worker.tasks and _late(row, now) for row in found.pending)
    looked = worker.claimed_at
    if waiting and not _full(found) and (looked is None or now - looked.timestamp() > _LATE):
        who = f"worker {worker.name} (pid {worker.pid} on {worker.host})"
        return f"{who} is alive but does not claim: restart it"
    return ""


def _silent(worker: WorkerFacts, found: Health, seconds: float) -> str:
    """Report a silent worker if no other worker is responsive, or if pending runs depend on that worker."""
    missed = any(row.task in worker.tasks and not row.known for row in found.pending)
    if found.working and not missed:
        return ""
    return (
        f"worker {worker.name} (pid {worker.pid} on {worker.host}) gave its last sign of life "
        f"{span(max(0.0, seconds))} ago, and its process was not seen to end: it is stopped (SIGSTOP, a "
        "debugger, a paused machine) or its loop is blocked. Resume it, or start another and kill this one "
        f"once 'ps -p {worker.pid}' there shows that this is still the worker"
    )


def _late(row: PendingFacts, now: float) -> bool:
    return now - row.due_at.timestamp() > _LATE


def _full(found: Health) -> bool:
    """Whether every slot of every responsive worker is in use."""
    return found.states.get(RunState.RUNNING, 0) >= sum(worker.concurrency for worker in found.working)


def _wal(found: Health) -> str:
    wal = found.store.get("wal_bytes", 0)
    if not isinstance(wal, int) or wal < _LARGE_WAL:
        return ""
    return f"the write-ahead log takes {size(wal)}: some process keeps an old read transaction open; end it"


def _transaction(row: dict[str, Any]) -> str:
    who = f"pid {row['pid']}" + (f", {row['application']}" if row["application"] else "")
    return f"a transaction ({who}) has kept runs locked for {span(row['seconds'])}: end it"
