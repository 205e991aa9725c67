"""Maps a run's state to its one next step, for exceptions, log lines, commands and the web page.

No step advises a new key once an effect may have been applied, or a retry without naming an open doubt. None
advises ``erase``, after which a call can't finish the order.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from enum import StrEnum

from msgspec import Struct
from msgspec.structs import replace

from effectlog._base.error_info import failed_runs, is_final, type_name
from effectlog._base.model import CALLER, OUTBOX, MarkKind, Policy, RunState
from effectlog._base.printable import counted, listed, shell_word
from effectlog._base.stored_phrases import WITHOUT_OUTCOME
from effectlog._core.effects.doubt_policy import stored_contract
from effectlog._core.features.once.marks import joined_keys
from effectlog.errors import DecodingError, EffectRejected
from effectlog.store.rows import EffectRow, StoredRun
from effectlog.store.rules.holds_and_waits import doubts_that_hold
from effectlog.store.rules.undo import PREFIX, begun_mark, happened


class Need(StrEnum):
    """The kinds of step, in the few words that fit a list."""

    NOTHING = ""
    CHECK = "Check at the destination"
    ANSWER = "Approve or reject"
    WORKER = "Needs a worker"
    CALL = "Waits for the next call"
    RETRY = "Fix the cause, then retry"
    REFUSED = "Refused, with nothing applied"
    FINISH = "Half done"
    UNDONE = "Undone"
    LOOK = "Look before you act"


class Step(Struct, frozen=True):
    """What to do, and the ``effectlog`` command that does it, if there is one."""

    need: Need = Need.NOTHING
    words: str = ""
    verb: str = ""
    arguments: Sequence[str] = ()

    def command(self, store: str) -> str:
        """``store`` has the options that select the store, after a space."""
        return " ".join(["effectlog", self.verb, *map(shell_word, self.arguments)]) + store

    def line(self, store: str) -> str:
        return f"{self.words}: '{self.command(store)}'" if self.verb else self.words


class Situation(Struct, frozen=True):
    """A run, and what other runs and the workers mean for it."""

    run: StoredRun
    inner: Sequence[StoredRun] = ()
    """The runs whose failure it has passed on and that haven't been retried since, direct cause first."""
    asked: Sequence[str] = ()
    """The effects that wait for an approval."""
    held_inner: str = ""
    """A held run that it waits for."""
    stalled: bool = False
    """Whether it is unfinished, and no live process will resume it."""
    queue: str | None = None
    restarts: bool = False
    """Whether its task is known to have ``retry="caller"``."""
    made_runs: bool = False
    """Whether it has created runs that have sent a request, or may yet."""
    undo: str | None = None
    """The id of its undo, until that has succeeded."""
    handled: str = ""
    """Says what an ``on_dead=`` run has done."""
    parent: StoredRun | None = None

    @property
    def is_inner(self) -> bool:
        """Whether its parent has called it, rather than enqueued it."""
        joined = joined_keys(self.parent.marks if self.parent else ())
        return any((task, key) == (self.run.row.task, self.run.idempotency_key) for task, key, _ in joined)

    @property
    def was_called(self) -> bool:
        """Whether a caller has executed its last attempt, and so has got its outcome."""
        return self.is_inner or any(one.worker.endswith(CALLER) for one in self.run.attempts[-1:])

    @property
    def effects(self) -> list[EffectRow]:
        return [effect for run in (self.run, *self.inner) for effect in run.effects]

    @property
    def awaited(self) -> dict[str, RunState]:
        """The recorded ends of other runs, which every retry gets again."""
        marks = (mark for run in (self.run, *self.inner) for mark in run.marks)
        return {mark.key: mark.run_end.state for mark in marks if mark.kind is MarkKind.RESULT}

    @property
    def may_be_applied(self) -> bool:
        sent = any(one.unsettled or happened(one) or _followed_doubt(one) for one in self.effects)
        return sent or self.made_runs or RunState.SUCCEEDED in self.awaited.values()

    @property
    def is_decline(self) -> bool:
        """Whether a caller has got a ``final=`` error, with nothing applied. That needs no operator."""
        final = any(is_final(run.row.error) for run in (self.run, *self.inner))
        return final and self.was_called and not self.may_be_applied


def next_step(now: Situation) -> Step:  # noqa: PLR0911
    """Return what the run needs from a person. ``Need.NOTHING`` if it has succeeded or goes on by itself."""
    row = now.run.row
    if not (row.state.settled or now.stalled):
        return look_first(now.held_inner) if now.held_inner else Step()
    if unsure := _to_check(now):
        words = f"Check at the destination whether {named(unsure)} was applied, then record the outcome"
        return Step(Need.CHECK, words, "show", [unsure[0].run_id])
    if now.asked:
        return Step(Need.ANSWER, "Read the question, then approve or reject it", "show", [row.id])
    if now.undo is not None:
        return Step(Need.LOOK, "Its undo has begun, so it can't be retried. See the undo", "show", [now.undo])
    if begun_mark(now.run.marks):
        return Step(
            Need.UNDONE, "It is undone, so it can't be retried. See what stays done", "show", [row.id]
        )
    if row.state is RunState.FAILED:
        return _with_caution(now, _after_refusal(now) or _retry(now))
    return _resume(now) if now.stalled else Step()


def look_first(run_id: str) -> Step:
    """Return the step for a place that doesn't know all of the run's effects."""
    return Step(Need.LOOK, "See the run for the next step", "show", [run_id])


def why_it_is_held(now: Situation) -> str:
    expired = "its question was just answered, or has expired"
    causes = [
        f"{named([one])} " + (f"raised {one.error.type}" if one.error else "was interrupted")
        for one in _to_check(now)
    ]
    return listed([*causes, *(f"effect {key!r} needs an approval" for key in now.asked)], 3) or expired


def named(effects: Sequence[EffectRow]) -> str:
    return f"effect {listed([repr(effect.key) for effect in effects], 3)}"


def resent_by_retry(in_doubt: int) -> str:
    """Name the doubts of several runs, for a step that retries them all."""
    return f"A retry may send {counted(in_doubt, 'effect')} in doubt again, so check at the destination first"


def _to_check(now: Situation) -> list[EffectRow]:
    """Return the effects in doubt that no further attempt would settle safely."""
    doubts, state = [effect for effect in now.effects if effect.unsettled], now.run.row.state
    if state is RunState.HELD:
        holding = doubts_that_hold(doubts, asked=bool(now.asked))
        return [effect for effect in doubts if effect.key in holding]
    resumes = state is RunState.FAILED or now.stalled
    return [effect for effect in doubts if not (resumes and _settles_safely(effect))]


def _settles_safely(effect: EffectRow) -> bool:
    """Whether that is so at any later time too. Once a destination forgets a key, a resend is held."""
    with suppress(DecodingError):
        if effect.policy is Policy.RESEND and (contract := stored_contract(effect)) is not None:
            return contract.deduplicates
    return effect.policy is Policy.LOOK_UP


def _followed_doubt(effect: EffectRow) -> bool:
    return effect.final and WITHOUT_OUTCOME in (effect.evidence or "")


def _after_refusal(now: Situation) -> Step | None:
    """Return the step if a retry would only replay a final error or a rejection."""
    row, error = now.run.row, (now.run, *now.inner)[-1].row.error
    rejected = error is not None and error.type == type_name(EffectRejected)
    if failed_runs(error) or not (rejected or is_final(error)):
        return None
    if unsure := list(filter(_followed_doubt, now.effects)):
        words = f"An earlier request of {named(unsure)} got no answer, and may have been applied"
        return Step(Need.FINISH, f"{words}. Check at the destination, then finish the rest by hand")
    again = row.needs_call and not rejected
    if not now.may_be_applied:
        how = "call the task again with the same key" if again else "use a new key"
        return Step(Need.REFUSED, f"Nothing was applied. To try other values, {how}")
    return _finish(now, again=again)


def _finish(now: Situation, *, again: bool) -> Step | None:
    """Return the step for a half-done order, unless an undo has reversed what a retry would replay."""
    if any(begun_mark(run.marks) for run in now.inner):
        return None
    done = list(filter(happened, now.effects))
    stays = f"What {named(done)} did" if done else "What its other runs did"
    instead = "Call the task again with a corrected value" if again else "Finish the rest by hand"
    words = (
        f"{stays} stays done, so don't start over. {instead}. Or, if the task can skip the refused effect, "
        "catch this error in the task"
    )
    if now.run.row.needs_call:
        return Step(Need.FINISH, f"{words} before that call" if again else f"{words}, and call it again")
    return Step(Need.FINISH, f"{words}, and retry the run", "retry", _in_order(now))


def _retry(now: Situation) -> Step:
    row, undone = now.run.row, [run.row.id for run in now.inner if begun_mark(run.marks)]
    if fixed := [*undone, *(run_id for run_id in failed_runs(row.error) if run_id in now.awaited)]:
        words = f"A retry would get the same failure from run {fixed[0]}, so finish the rest by hand"
        return Step(Need.FINISH, f"{words}. See that run", "show", fixed[:1])
    final = [effect for effect in now.effects if effect.final and not row.needs_call]
    skips = "which skips completed effects" + (f", and gets the same error from {named(final)}" * bool(final))
    if row.needs_call or (now.restarts and now.was_called):
        words = f"Once the cause is gone, call the task again with the same key, {skips}"
        return Step(Need.CALL, f"{_safe_doubts(now)}{words}")
    which = "the runs in this order" if now.inner else "the run"
    words = f"{_safe_doubts(now)}Fix the cause, then retry {which}, {skips}"
    return Step(Need.RETRY, words, "retry", _in_order(now))


def _in_order(now: Situation) -> list[str]:
    """An inner run goes first, or its caller would get the same failure again."""
    return [run.row.id for run in reversed((now.run, *now.inner))]


def _safe_doubts(now: Situation) -> str:
    doubts = [effect for effect in now.effects if effect.unsettled]
    return f"The next attempt safely settles {named(doubts)}, which is in doubt. " if doubts else ""


def _with_caution(now: Situation, step: Step) -> Step:
    """Put a condition first if another run has reacted to the failure, which a retry wouldn't notice."""
    parent, run_id = now.parent, now.run.row.id
    if parent is not None and run_id in failed_runs(parent.row.error):
        return Step(Need.LOOK, "Its parent has failed with it. See that run", "show", [parent.row.id])
    if parent is not None and (now.is_inner or run_id in Situation(parent).awaited):
        caution = f"Run {parent.row.id} has got this error. If that has done the work in another way"
    elif now.handled and step.need is not Need.REFUSED:
        caution = f"{now.handled}. If that reverses a step, as a refund does"
    else:
        return step
    otherwise = step.words[0].lower() + step.words[1:]
    return replace(step, need=Need.LOOK, words=f"{caution}, leave this run as it is. Otherwise {otherwise}")


def _resume(now: Situation) -> Step:
    row, call = now.run.row, "Call the task again with the same key"
    if row.needs_call:
        return Step(Need.CALL, f"{_safe_doubts(now)}{call}, because no worker has its ignored arguments")
    if row.task == OUTBOX:
        return Step(Need.WORKER, f"{_safe_doubts(now)}Start 'manage.py effectlog_worker'")
    has_call = now.was_called and now.run.idempotency_key and not row.task.startswith(PREFIX)
    start = f"{call}, or start" if has_call else "Start"
    words = (
        f"{_safe_doubts(now)}If you have renamed the task, first declare "
        f"aliases={[row.task.removeprefix(PREFIX)]}. {start} a worker that imports it"
    )
    return Step(Need.WORKER, words, "worker", ["MODULE", *(("--queue", now.queue) if now.queue else ())])
