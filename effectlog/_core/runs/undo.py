"""Begins an undo at a person's request, and finds a run's undo."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import NoReturn

from msgspec.structs import replace

from effectlog._base.model import RunState
from effectlog._base.printable import listed, shell_word
from effectlog._base.validation import is_name
from effectlog._core import telemetry
from effectlog._core.context import attempt_or_none
from effectlog._core.execution.undo import undo_run
from effectlog._core.runs.children import aftermath
from effectlog._core.runs.send import not_found
from effectlog._core.runs.service import RunService
from effectlog.errors import ActionRefused, ConfigurationError
from effectlog.store import commands as c
from effectlog.store.from_url import store_flag
from effectlog.store.protocol import RunFilter
from effectlog.store.rows import StoredSummary
from effectlog.store.rules.undo import child_key, is_child

_FIRST_PAUSE, _LONGEST_PAUSE = 0.02, 1.0
"""Seconds between checks whether a cancelled attempt has ended."""
_NAMED = 5


def check_by(by: object) -> str:
    if not is_name(by):
        raise ConfigurationError("undo needs by=: who asks for the undo is stored with it")
    return by


async def begin_undo(log: RunService, run_id: str, by: str, *, force: bool) -> tuple[str, bool]:
    """Return the id of the run that undoes this run, and whether this call created it; see ``Run.undo``."""
    run = await log.stored(run_id)
    if is_child(run.parent_id, run.idempotency_key):
        refuse_undo(run_id, f"it is the undo of run {run.parent_id}; retry it to continue")
    if not force and run.row.state in (RunState.FAILED, RunState.CANCELLED):
        await _check_not_handled(log, run_id, by)
    command = c.UndoRun(run_id, undo_run(run), by)
    with telemetry.deciding(command, run) as decider:
        child = replace(command.child, trace=decider.carried_by(command.child.trace, "undo"))
        (outcome,) = await log.engine.commit(replace(command, child=child))
        if not isinstance(outcome, c.RunMoved):
            await _raise_refused(log, run_id, outcome)
    if outcome.changed:
        return child.id, True
    earlier = await undo_of(log, run_id)
    if earlier is None:
        refuse_undo(run_id, "an undo was begun before, and its run has been purged")
    return earlier.row.id, False


async def _raise_refused(log: RunService, run_id: str, outcome: c.Outcome) -> NoReturn:
    if not isinstance(outcome, c.Refused) or outcome.reason is c.Refusal.NOT_FOUND:
        raise not_found(run_id)
    if outcome.reason is c.Refusal.WRONG_STATE:
        cancel = "" if outcome.state is RunState.SUCCEEDED else "; cancel it with --undo or undo=True"
        refuse_undo(run_id, f"it is {outcome.state}, and only failed and cancelled runs are undone{cancel}")
    keys = [effect.key for effect in (await log.summary(run_id)).unsettled]
    if not keys:
        refuse_undo(run_id, "an effect was in doubt until a moment ago; ask again")
    show = f"'effectlog show {run_id}{store_flag(log.engine.store.name)}'"
    doubt = f"effect {quoted_list(keys)} is in doubt, and only what happened is undone"
    refuse_undo(run_id, f"{doubt}. Record its outcome, then ask for the undo again: {show}")


def refuse_undo(run_id: str, reason: str) -> NoReturn:
    raise ActionRefused(f"run {run_id} is not undone: {reason}", run_id=run_id, reason=reason)


def check_not_own(run_id: str) -> None:
    """Refuse to wait for the end of the calling attempt."""
    if (attempt := attempt_or_none()) is not None and attempt.run_id == run_id:
        raise ConfigurationError(
            f"run {run_id} can't cancel and undo itself, because the undo begins after this attempt; declare "
            "the task with on_failure='undo', and raise an error of its Retry(give_up_on=)"
        )


async def until_cancelled(log: RunService, run_id: str) -> RunState:
    """Wait until a run that was asked to cancel has ended. Asking again ends it if its owner has died."""
    pause = _FIRST_PAUSE
    while not (state := (await log.cancel(run_id)).state).ended:
        await asyncio.sleep(pause)
        pause = min(2 * pause, _LONGEST_PAUSE)
    return state


async def _check_not_handled(log: RunService, run_id: str, by: str) -> None:
    """Refuse a new undo if an ``on_dead=`` run has done, or may yet do, what the undo would."""
    if (handlers := await aftermath(log, run_id)) and await undo_of(log, run_id) is None:
        command = f"effectlog undo {run_id} --by {shell_word(by)} --force{store_flag(log.engine.store.name)}"
        refuse_undo(
            run_id,
            f"run {handlers[0].run_id} of {handlers[0].task}, which on_dead= created for its failure, "
            f"{handlers[0].did}, so an undo could refund twice. Check that run. If it reverses nothing "
            f"that the undo would, call undo(force=True), or run '{command}'",
        )


async def undo_of(log: RunService, run_id: str) -> StoredSummary | None:
    found = await log.find(RunFilter(limit=1, parent_id=run_id, idempotency_key=child_key(run_id)))
    return found[0] if found else None


def state_in_words(undo: RunState) -> str:
    if undo is RunState.SUCCEEDED:
        return "undone"
    return f"undo needs a person: its run is {undo}" if undo.settled else "being undone"


def quoted_list(names: Sequence[str]) -> str:
    return listed([repr(name) for name in names], _NAMED)
