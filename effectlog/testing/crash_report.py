"""Counts the effect calls in each round of a crash matrix, and reports the problems found."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from effectlog.model import EffectState, Policy, RunState
from effectlog.printable import awaited

if TYPE_CHECKING:
    from collections.abc import Iterator

    from effectlog.context import Request
    from effectlog.decorators.spec import EffectSpec
    from effectlog.model import RunRecord


LOST_ANSWER = "lost answer"
DESTINATION_DOWN = "destination down"
WITHOUT_FAULT = "none"
"""The name of the first round."""
_SHOWN_ROUNDS = 3
_OF_THE_RUN = "the run "
_VARYING = re.compile(r"[0-9a-f-]*\d[0-9a-f-]*")
"""Matches the parts of a run's error message that differ between rounds, such as times, ports and ids."""


@dataclass(frozen=True, slots=True)
class EffectCount:
    """One effect's counts after a round. ``accepted`` is how often the destination would have applied it."""

    requests: int
    accepted: int


@dataclass(frozen=True, slots=True)
class CrashResult:
    """The result of one round of a crash matrix: the injected fault and its consequences."""

    fault: str
    state: RunState
    attempts: int
    effects: dict[str, EffectCount]
    problems: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class CrashReport:
    """The results of all rounds of a crash matrix. Use ``assert report.ok, report`` to see failures."""

    task: str
    results: tuple[CrashResult, ...] = ()

    @property
    def problems(self) -> list[str]:
        """Each distinct problem, with the first few rounds in which it occurred."""
        rounds: dict[str, list[str]] = {}
        texts: dict[str, str] = {}
        for result in self.results:
            for problem in result.problems:
                kind = _VARYING.sub("", problem) if problem.startswith(_OF_THE_RUN) else problem
                texts.setdefault(kind, problem)
                rounds.setdefault(kind, []).append(result.fault)
        return [f"{texts[kind]} [{_where(faults)}]" for kind, faults in rounds.items()]

    @property
    def ok(self) -> bool:
        """Whether no round had a problem."""
        return not self.problems

    def raise_if_unsafe(self) -> None:
        """Raise AssertionError, with the results table as its message, if any round had a problem."""
        if not self.ok:
            raise AssertionError(f"\n{self}")

    def __str__(self) -> str:
        rows = [("fault", "state", "attempts", "requests/accepted effects")]
        for result in self.results:
            effects = ", ".join(f"{k} {n.requests}/{n.accepted}" for k, n in result.effects.items())
            mark = " !" if result.problems else ""
            rows.append((result.fault + mark, str(result.state), str(result.attempts), effects))
        widths = [max(len(row[column]) for row in rows) for column in range(3)]
        lines = [
            "  ".join(
                [*(cell.ljust(width) for cell, width in zip(row[:3], widths, strict=True)), row[3]]
            ).rstrip()
            for row in rows
        ]
        found = [f"problem: {problem}" for problem in self.problems]
        return "\n".join([f"crash matrix of {self.task}", *lines, *found])


def _where(faults: list[str]) -> str:
    if faults[0] == WITHOUT_FAULT:
        return "without a fault"
    more = len(faults) - _SHOWN_ROUNDS
    return "; ".join(faults[:_SHOWN_ROUNDS]) + (f"; and {more} more" if more > 0 else "")


@dataclass(slots=True)
class Calls:
    """One run's calls of effect functions, by effect key."""

    requests: Counter[str] = field(default_factory=Counter)
    accepted: Counter[str] = field(default_factory=Counter)
    """Calls that returned or were cancelled; a destination without deduplication would apply each of them."""
    keyed: set[str] = field(default_factory=set)
    """Effects whose function read the operation id, and so could send it as an idempotency key."""
    specs: dict[str, EffectSpec] = field(default_factory=dict)
    outside: set[str] = field(default_factory=set)
    """Network and subprocess calls that the task body made outside any effect."""
    fault: tuple[str, str] | None = None
    """The single fault to inject, as (effect key, fault kind)."""

    @contextlib.contextmanager
    def around(self, request: Request) -> Iterator[None]:
        """Count one call of an effect function and inject its fault, if any. Child runs are ignored."""
        if request.attempt is not None and request.attempt.run.parent_id is not None:
            yield
            return
        self.requests[request.key] += 1
        self.specs[request.key] = request.spec
        if self._injects(request, DESTINATION_DOWN):
            raise ConnectionRefusedError(f"simulated: the destination of {request.key!r} is down")
        try:
            yield
        except asyncio.CancelledError:
            self.accepted[request.key] += request.transaction is None  # The request may have arrived.
            raise
        finally:
            if request.operation_id_read:
                self.keyed.add(request.key)
        self.accepted[request.key] += 1
        if self._injects(request, LOST_ANSWER):
            raise ConnectionResetError(f"simulated: the response to {request.key!r} was lost")

    def _injects(self, request: Request, kind: str) -> bool:
        """Whether to inject this kind of fault into the request. A fault is injected only once."""
        if self.fault != (request.key, kind):
            return False
        self.fault = None
        return True


def judge(fault: str, record: RunRecord, calls: Calls, expected: dict[str, str]) -> CrashResult:
    """Evaluate one round. ``expected`` maps the effect keys of the fault-free round to effect names."""
    counts = {
        effect.key: EffectCount(
            calls.requests[effect.key],
            _accepted(calls.accepted[effect.key], calls.specs.get(effect.key), effect.key in calls.keyed),
        )
        for effect in record.effects
    }
    problems = [*_changed_keys(record, expected), *_sent_outside_effects(calls), *_unencodable(record)]
    for effect in record.effects:
        problems += _sent_twice(effect.key, counts[effect.key], calls.specs.get(effect.key))
    if record.state is RunState.PENDING:
        problems.append(
            f"{_OF_THE_RUN}waits until {record.due_at:%H:%M:%S} UTC, so its later steps were not tested: "
            "give the task a shorter delay in tests"
        )
    elif record.waiting is not None:
        problems.append(
            f"{_OF_THE_RUN}waits for {awaited(record.waiting)}, so its later steps were not tested: pass "
            "the signal's value in signals="
        )
    elif record.state not in (RunState.SUCCEEDED, RunState.HELD):
        problems.append(f"{_OF_THE_RUN}ended {record.state}: {record.error.message if record.error else ''}")
    return CrashResult(fault, record.state, len(record.attempts), counts, tuple(problems))


def other_runs(made: Counter[str], expected: Counter[str]) -> list[str]:
    """Describe how a round's child runs differ from the child runs of the fault-free round."""
    return [
        *(f"run {run} was not made after the crash" for run in expected - made),
        *(
            f"run {run} was made as well: an idempotency key must not depend on time, chance or the attempt"
            for run in made - expected
        ),
    ]


def _accepted(returned: int, spec: EffectSpec | None, keyed: bool) -> int:
    if spec is not None and spec.transactional:
        return min(returned, 1)  # The effect's writes commit or roll back together with its record.
    destination = spec.destination if spec else None
    deduplicates = destination.deduplicates if destination else keyed
    return min(returned, 1) if deduplicates else returned


def _sent_twice(key: str, count: EffectCount, spec: EffectSpec | None) -> list[str]:
    if spec is None:
        return []
    if count.accepted <= 1:
        if count.requests > 1 and spec.policy is not Policy.RESEND and spec.look_up is None:
            return [f"effect {key!r} declares in_doubt='hold' and was requested {count.requests} times"]
        return []
    if spec.declared_doubt and spec.policy is Policy.RESEND:
        return []  # The effect's author declared that a duplicate is acceptable.
    advice = (
        "send operation_id() as the destination's key, name a destination= that deduplicates, "
        "or declare in_doubt="
    )
    return [f"effect {key!r} would happen {count.accepted} times: {advice}"]


def _changed_keys(record: RunRecord, expected: dict[str, str]) -> list[str]:
    found = {effect.key: effect.name for effect in record.effects}
    new = {key: name for key, name in found.items() if key not in expected}
    problems = []
    for key, name in new.items():
        if name in expected.values():
            problems.append(
                f"effect {name} has another key in another attempt or run ({key!r}): a key must not depend "
                "on time, chance or the attempt"
            )
        else:
            problems.append(f"the body took another branch after the crash: effect {name} is new")
    if record.state is RunState.SUCCEEDED:
        problems += [
            f"the body took another branch after the crash: effect {name} is missing"
            for key, name in expected.items()
            if key not in found and name not in {found[k] for k in new}
        ]
    # Strip the keys: a time-based key differs in every round, but should be reported as one problem.
    return [_without_key(problem) for problem in problems]


def _without_key(problem: str) -> str:
    head, _, tail = problem.partition(" (")
    return head + ":" + tail.partition("):")[2] if tail.partition("):")[2] else problem


def _sent_outside_effects(calls: Calls) -> list[str]:
    return [
        f"the body sent something outside any effect ({what}), so it is sent again in every attempt"
        for what in sorted(calls.outside)
    ]


def _unencodable(record: RunRecord) -> list[str]:
    return [
        f"the result of effect {effect.key!r} can't be stored: {effect.evidence}"
        for effect in record.effects
        if effect.state is EffectState.COMPLETED
        and effect.evidence
        and "could not be stored" in effect.evidence
    ]
