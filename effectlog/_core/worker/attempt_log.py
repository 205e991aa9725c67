"""Logs the end of an attempt that did not succeed.

The line names keys and errors, never values or arguments. For error trackers, the exception is attached on
the first try, for a dead letter, and whenever the error type is new for the run.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from types import TracebackType
from typing import Any

from effectlog._base.error_info import describe, is_final, leaves, with_causes
from effectlog._base.internals.callers import without_our_frames
from effectlog._base.model import (
    WORKER_LOST,
    AttemptOutcome,
    RunState,
)
from effectlog._base.printable import ONLY_REPLAYED, sent_by_retry
from effectlog._core.attempt.attempt import Attempt
from effectlog._core.effects.after_error import without_advice
from effectlog.store import commands as c
from effectlog.store.from_url import store_flag
from effectlog.store.rows import EffectRow, NewRun
from effectlog.store.rules.holds_and_waits import doubts_that_hold
from effectlog.store.rules.undo import is_child

logger = logging.getLogger("effectlog")

_ENDLESS = 1_000_000
"""A ``max_attempts`` this high is effectively unlimited, so log lines omit it."""


def report_end(
    attempt: Attempt, command: c.EndAttempt, moved: c.RunMoved, error: BaseException | None
) -> None:
    """Log how the attempt ended. ``error`` is the exception that the task body raised, if any."""
    if not moved.changed:
        return  # Another process already ended the attempt and logged it.
    if command.outcome in (AttemptOutcome.HELD, AttemptOutcome.WAITED):
        report_late_error(attempt, error)
    if moved.state is RunState.HELD:
        logger.warning(
            # Omit the reasons for the hold, because they may contain a destination's response.
            "effectlog: %s %s",
            _named(attempt),
            _held_message(attempt, command),
            exc_info=_raised(error) if command.outcome is AttemptOutcome.ERROR else None,
            extra=attempt.extra,
        )
    elif moved.state is RunState.FAILED and attempt.quit_in(error):
        line = "effectlog: %s has quit, and the run is a dead letter; %s"
        logger.error(line, _named(attempt), _after_failure(attempt, command), extra=attempt.extra)
    elif moved.state is RunState.FAILED:
        has_caller = attempt.task.by_caller and not attempt.host.is_worker  # A worker's run may have none.
        logger.log(
            logging.WARNING if has_caller else logging.ERROR,
            "effectlog: %s failed (%s), and the run is a dead letter%s; %s%s",
            _named(attempt),
            _count(attempt, command),
            " until it is called again" if attempt.task.restarts_after(command.error) else "",
            _after_failure(attempt, command),
            _why(attempt, command, ". The cause"),
            exc_info=None if has_caller else _raised(error),
            extra=_about_error(attempt, command),
        )
    elif moved.state is RunState.PENDING and command.outcome is AttemptOutcome.HELD:
        logger.info(
            "effectlog: %s was answered while the run was being held, so the run resumes at once",
            _named(attempt),
            extra=attempt.extra,
        )
    elif moved.state is RunState.PENDING and command.outcome is AttemptOutcome.RELEASED and command.error:
        logger.warning(  # Nothing is wrong with the task.
            "effectlog: %s was released, and the run is tried again in %.1f s%s",
            _named(attempt),
            command.delay,
            _why(attempt, command),
            extra=_about_error(attempt, command),
        )
    elif moved.state is RunState.PENDING and command.outcome is not AttemptOutcome.WAITED and command.error:
        logger.warning(
            "effectlog: %s failed (%s), and the run is tried again in %.1f s%s",
            _named(attempt),
            _count(attempt, command),
            command.delay,
            _why(attempt, command),
            exc_info=_raised(error) if _is_new_error(attempt, command) else None,
            extra=_about_error(attempt, command),
        )


def report_late_error(attempt: Attempt, error: BaseException | None) -> None:
    """Log an error that the body raised after its attempt had ended, because no record shows it."""
    for leaf in leaves(error):
        # A control signal or a cancellation among its causes means that the end itself provoked it.
        if all(isinstance(cause, Exception) for cause in with_causes(leaf)):
            info = describe(leaf)
            logger.warning(
                "effectlog: %s had already ended when its body raised an error, which uses up no try; check "
                "whether another attempt would raise it too. The error: %s: %s",
                _named(attempt),
                info.type,
                info.message,
                exc_info=_raised(leaf),
                extra=attempt.extra,
            )
            return


def _after_failure(attempt: Attempt, command: c.EndAttempt) -> str:
    if attempt.run.row.needs_call:
        return "that call brings its own ignored arguments"
    if is_final(command.error) and not attempt.task.undoes:
        return ONLY_REPLAYED
    return retry_advice(attempt.run_id, attempt.journal.values(), attempt.store_name, command.on_dead)


def retry_advice(run_id: str, effects: Iterable[EffectRow], store_name: str, child: NewRun | None) -> str:
    """Return advice with the command that retries a dead letter and the requests that it would send.

    ``child`` is the run that the failure created, which may reverse effects that a retry would replay.
    """
    if child is not None and is_child(run_id, child.idempotency_key):
        return f"run {child.id} undoes its effects"
    store, in_doubt = store_flag(store_name), sum(effect.unsettled for effect in effects)
    first = "" if child is None else f"; see first what run {child.id} of {child.task} does about it"
    return f"'effectlog retry {run_id}{store}' tries it again: {sent_by_retry(in_doubt, store)}{first}"


def _named(attempt: Attempt) -> str:
    key = attempt.run.idempotency_key
    order = "" if key is None else f" for {key!r}"
    return f"attempt {attempt.fence.attempt} of run {attempt.run_id} ({attempt.task.name}){order}"


def _count(attempt: Attempt, command: c.EndAttempt) -> str:
    """Count the errors or crashes towards their limit. The attempt's number also counts waits and holds."""
    retry = attempt.task.retry
    made = min(attempt.run.row.errors + 1, retry.max_attempts)
    if command.error is not None and command.error.type == WORKER_LOST:
        return f"crash {attempt.run.row.crashes} of {retry.max_crashes} allowed"
    if attempt.task.by_caller and command.state is RunState.FAILED:
        return "retry='caller'"
    text = f"error {made}" + ("" if retry.max_attempts >= _ENDLESS else f" of {retry.max_attempts} allowed")
    in_vain = command.state is RunState.FAILED and not retry.ends_after_error(made)
    return f"{text}, and another attempt would fail the same" if in_vain else text


def _is_new_error(attempt: Attempt, command: c.EndAttempt) -> bool:
    """Whether this is the first try, or the error type is new for this run."""
    before = {earlier.error.type for earlier in attempt.run.attempts if earlier.error is not None}
    return attempt.run.row.errors == 0 or command.error is None or command.error.type not in before


def _raised(
    error: BaseException | None,
) -> tuple[type[BaseException], BaseException, TracebackType | None] | None:
    return None if error is None else (type(error), error, without_our_frames(error) or error.__traceback__)


def _why(attempt: Attempt, command: c.EndAttempt, before: str = "") -> str:
    if command.error is None:
        return ""
    failed = _failed_effect(attempt, command)
    where = "" if failed is None else f"effect {failed!r} raised "
    return f"{before}: {where}{command.error.type}: {command.error.message}"


def _failed_effect(attempt: Attempt, command: c.EndAttempt) -> str | None:
    """Return the key of the effect whose error ended the attempt."""
    ended_with, mine = command.error, attempt.fence.attempt
    for effect in attempt.journal.values():
        error = effect.error if effect.attempt == mine else None
        if error is not None and ended_with is not None and without_advice(error) == ended_with.message:
            return effect.key
    return None


def _about_error(attempt: Attempt, command: c.EndAttempt) -> dict[str, Any]:
    failed = _failed_effect(attempt, command)
    return attempt.extra if failed is None else {**attempt.extra, "effect_key": failed}


def _held_message(attempt: Attempt, command: c.EndAttempt) -> str:
    """Describe the decision that the run needs, and the command that shows the details."""
    show, asked = f"'effectlog show {attempt.run_id}{store_flag(attempt.store_name)}'", command.asks
    asks = (
        f"asks whether effect {', '.join(map(repr, asked))} may be sent, and the run waits for the answer; {show} "
        "prints the question, and the commands that approve and reject it"
    )
    doubts = command.holds or doubts_that_hold(attempt.journal.values(), asked=bool(asked))
    if not doubts:
        return asks
    held = f"left effect {', '.join(map(repr, doubts))} in doubt, and the run is held for a decision; {show} shows why"
    return f"{held}. It also {asks}" if asked else held
