"""Plans to send many held effects again, on an operator's word that none arrived or that a copy is harmless.

No export backs that word, so the plan leaves every doubt that the word can't cover.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Callable

from msgspec import Struct

from effectlog._base.model import UNFIT_ANSWER, RunState
from effectlog._base.printable import NEXT_CALL, one_line
from effectlog._core.runs.doubts import DoubtFilter, contract_name, danger_of, doubts, first_sent
from effectlog._core.runs.records import folded
from effectlog._core.runs.service import RunService
from effectlog._tools.operator.words import error_line
from effectlog._tools.reconcile.plan import Answer, Note, Plan
from effectlog._tools.reconcile.reconcile import last_request
from effectlog.store.rows import EffectRow, StoredDoubt

_STATUS = re.compile(r"\W*[45]\d\d\W*")
_LONGEST_ERROR = 300


class Selection(Struct, frozen=True):
    """An operator's filters. The times are epoch seconds, and apply to the first request in doubt."""

    which: DoubtFilter
    task: str | None = None
    since: float | None = None
    before: float | None = None
    error_contains: str | None = None

    def takes(self, doubt: StoredDoubt) -> bool:
        # Not ``started_at``: after an earlier release, that is the time of a request that is settled.
        sent = first_sent(doubt.effect)
        in_time = (self.since is None or sent >= self.since) and (self.before is None or sent < self.before)
        has_text = one_line(self.error_contains or "") in error_line(doubt.effect.error)
        return in_time and has_text and self.task in (None, doubt.run.task)


async def plan_release(log: RunService, chosen: Selection, on_doubt: Callable[[], object]) -> Plan:
    """Return a plan that answers "not applied" to the chosen doubts, without writing to the store."""
    answers, left, kinds, dangers = [], [], Counter[str](), Counter[str]()
    async for doubt in doubts(log, chosen.which):
        on_doubt()
        run, effect = doubt.run, doubt.effect
        if not chosen.takes(doubt):
            continue
        if why := await _why_left(log, doubt, chosen):
            left.append(Note(run.id, effect.key, why, doubt.idempotency_key))
            continue
        error = error_line(effect.error)[:_LONGEST_ERROR] or "no response was recorded"
        answer = Answer(
            run.id,
            effect.key,
            effect.version,
            applied=False,
            value=None,
            because=error,
            run_key=doubt.idempotency_key,
        )
        answers.append(answer)
        kinds[_kind(doubt, error)] += 1
        if danger := danger_of(effect, log.engine.store.clock):
            dangers[danger] += 1
    twice = (f"{count:,} will happen twice if they did arrive: {why}" for why, count in dangers.most_common())
    counts = (f"{count:,} of {kind}" for kind, count in kinds.most_common())
    return Plan(tuple(answers), tuple(left), unknown=(), warnings=tuple(twice), understood=tuple(counts))


async def _why_left(log: RunService, doubt: StoredDoubt, chosen: Selection) -> str:
    effect, several = doubt.effect, doubt.effect.open_requests > 1
    if effect.executing:
        return "its sender may be alive, so its request may still arrive"
    if doubt.run.state is not RunState.HELD:
        return f"its run is {doubt.run.state}, not held"
    if effect.error is not None and effect.error.type == UNFIT_ANSWER:
        return "someone has answered that it happened, but with an unfit result"
    if chosen.error_contains is not None and (several or await _was_resent(log, effect)):
        return "the error describes only the last of several requests"
    before = chosen.before
    if several and before is not None and (await last_request(log, doubt) or math.inf) >= before:
        return "several requests are in doubt, and the last may be later than --before"
    return ""


async def _was_resent(log: RunService, effect: EffectRow) -> bool:
    """Whether a later attempt has sent a request while the effect was in doubt, even one that was refused."""
    attempts = (await log.stored(effect.run_id)).attempts if effect.requests > 1 else []
    return any(one.number == effect.attempt and one.started_at > first_sent(effect) for one in attempts)


def _kind(doubt: StoredDoubt, error: str) -> str:
    """Describe what similar doubts share. A status stays, because a 503 is not a 504."""
    words = (word if _STATUS.fullmatch(word) else folded(word) for word in error.split())
    where = f" at {contract}" if (contract := contract_name(doubt.effect)) else ""
    waits = f" (each {NEXT_CALL})" if doubt.run.needs_call else ""
    return f"{doubt.effect.name}{where} in {doubt.run.task}{waits}: {' '.join(words)}"
