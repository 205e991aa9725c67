"""Treats an enqueue or an event inside an attempt as one of its steps, like a request."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import cast

from effectlog._base.model import NEEDS_CALL
from effectlog._base.stored_phrases import TO_ENQUEUE
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.attempt.writes import post_mark, record_failures
from effectlog._core.context import attempt_or_none, in_task_body
from effectlog._core.decorators.registry import registered
from effectlog._core.effects.determinism.divergence import check_run
from effectlog._core.effects.determinism.earlier_steps import branch_mark, run_steps
from effectlog._core.effects.determinism.fail_over import note_step
from effectlog._core.effects.sync_or_async import Read, run_async, run_blocking
from effectlog._core.runs.callers_thread import blocked, on_callers_thread
from effectlog._core.runs.purged import has_run
from effectlog._core.runs.service import RunService
from effectlog.store import commands as c
from effectlog.store import mark_forms as forms
from effectlog.store.protocol import Store


async def before_children(
    attempt: Attempt, service: RunService, commands: Sequence[c.Command], *, blocks: bool = False
) -> list[c.Mark]:
    """Check the new runs for non-determinism, and record the errors that they may react to.

    Returns the marks that it has submitted ahead of the runs. With ``blocks``, this never suspends.
    """
    creating = [command for command in commands if isinstance(command, c.CreateRuns)]
    attempt.marks.made_runs = True
    if not in_task_body() and (ids := [run.id for command in creating for run in command.runs]):
        post_mark(attempt, mark := branch_mark(attempt, forms.INSIDE, ids[0], evidence=" ".join(ids)))
        return [mark]
    is_later = attempt.journal.earlier_steps is not None
    if (is_later or attempt.marks.failures or attempt.errors.refusals) and _are_alerts(creating):
        return []
    if is_later:
        check = partial(_check_divergence, attempt, service, creating)
        if blocks:
            run_blocking(attempt, check(is_async=False))
        elif asyncio.current_task() in blocked:  # The check must see who calls.
            await on_callers_thread(lambda: run_blocking(attempt, check(is_async=False)))
        else:
            await run_async(attempt, partial(check, is_async=True))
    record_failures(attempt)
    return note_step(attempt, TO_ENQUEUE)


def _are_alerts(commands: Sequence[c.CreateRuns]) -> bool:
    tasks, names = registered(), {run.task for command in commands for run in command.runs}
    return bool(names) and all(name in tasks and tasks[name].after_doubt for name in names)


async def _check_divergence(
    attempt: Attempt, service: RunService, commands: Sequence[c.CreateRuns], *, is_async: bool
) -> None:
    earlier, new = attempt.journal.earlier_steps, []
    for command in commands:  # They are stored together, so their order doesn't matter.
        steps = _steps_of(command)
        for step in steps:
            earlier.note_reached(step)
        if not any(step in earlier.runs for step in steps):
            new.append(command)
    for command in new:
        task, key = command.runs[0].task, command.idempotency_key
        await check_run(attempt, task, key, is_async, RunExists(attempt, service, (task,), key))


def note_conflict(command: c.CreateRuns) -> None:
    """Note that the command's key belongs to other arguments, so that the calling task reaches no step."""
    attempt = cast("Attempt", attempt_or_none())
    if in_task_body() and (earlier := attempt.journal.earlier_steps) is not None:
        for step in _steps_of(command):
            earlier.note_conflict(step)


def _steps_of(command: c.CreateRuns) -> list[str]:
    tasks = (run.task.removeprefix(NEEDS_CALL) for run in command.runs)
    return [step for task in tasks for step in run_steps(task, command.idempotency_key)]


class RunExists(Read[bool]):
    service: RunService
    tasks: Sequence[str]
    key: str | None

    async def read(self, store: Store) -> bool:  # noqa: ARG002 - the service reads it
        return await has_run(self.service, self.tasks, self.key)
