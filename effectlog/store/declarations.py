"""Defines the commands that register workers, subscriptions and schedules."""

from __future__ import annotations

from msgspec import Struct


class Subscription(Struct, frozen=True):
    """Subscribes a task to an event, with the details that an emitter needs to create the task's run."""

    event: str
    task: str
    parameter: str
    concurrency_key: str | None = None
    aliases: tuple[str, ...] = ()
    """The task's former names.

    Older code may still subscribe under a former name, but an emit creates no run for that subscription.
    """


class Subscribe(Struct, frozen=True):
    """Replace the subscriptions of these tasks, under current and former names. Other tasks keep theirs.

    Former names are included so that a renamed task doesn't run twice for each event.
    """

    tasks: tuple[str, ...]
    subscriptions: tuple[Subscription, ...]


class Schedule(Struct, frozen=True):
    """A task's schedule. ``expression`` is a five-field cron expression or ``every N s``."""

    task: str
    expression: str
    timezone: str = "UTC"
    missed: str = "last"
    """Which missed ticks get a run: only the ``last``, ``all`` or ``none``."""
    overlap: str = "queue"
    """Whether to ``queue`` or ``skip`` a tick while an earlier tick's run has not ended."""
    aliases: tuple[str, ...] = ()


class PutSchedules(Struct, frozen=True):
    """Replace the schedules of these tasks, under current and former names. Other tasks keep theirs.

    A changed schedule continues from the current time or from its last tick, whichever is later.
    """

    tasks: tuple[str, ...]
    schedules: tuple[Schedule, ...]


class PauseSchedule(Struct, frozen=True):
    """Pause a task's schedule, or resume it from the current time. ``task`` may be a former name."""

    task: str
    paused: bool


class ReportWorker(Struct, frozen=True):
    """Record that a worker is alive, which tasks it can execute, and when it last tried to claim."""

    owner: str
    worker: str
    host: str
    pid: int
    concurrency: int
    claimed_at: float | None
    tasks: tuple[str, ...] = ()


class RemoveWorker(Struct, frozen=True):
    """Remove the record of a worker that has stopped."""

    owner: str
