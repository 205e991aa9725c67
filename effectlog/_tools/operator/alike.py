"""Finds the held runs of a task that ask the same about another way, as a deploy can leave thousands."""

from __future__ import annotations

import asyncio
import re
from itertools import batched

from effectlog._base.model import MarkKind, QuestionRecord, RunState
from effectlog._core.runs.approvals import answer_command, commit_answer, question_records
from effectlog._core.runs.service import RunService
from effectlog.errors import ActionRefused
from effectlog.store.protocol import RunFilter
from effectlog.store.rows import MarkRow, StoredRun
from effectlog.store.rules.approvals import id_of, question_of

_ALL = 2**31 - 1
_AT_ONCE = 200
"""How many answers are submitted together, and so may share a commit."""


def is_undeclared(run: StoredRun, question: QuestionRecord) -> bool:
    """Whether the question is only about another way, and covers no ``approval=``."""
    return question.id in _undeclared(run.marks)


def _undeclared(marks: list[MarkRow]) -> set[str]:
    return {id_of(mark) for mark in marks if mark.kind is MarkKind.QUESTION and question_of(mark).undeclared}


async def alike(service: RunService, run: StoredRun, named: QuestionRecord) -> list[QuestionRecord]:
    """Return the open questions of the task's other held runs that ask what ``named`` does."""
    marks = list(await service.engine.read(service.engine.reads.questions()))
    held = await service.find(RunFilter(RunState.HELD, run.row.task, _ALL))
    keys = {one.row.id: one.idempotency_key for one in held if one.row.id != run.row.id}
    undeclared = _undeclared(marks)
    return [
        one
        for one in question_records(marks, now=service.engine.store.clock.wall())
        if one.open
        and one.id in undeclared
        and one.run_id in keys
        and _asks_the_same(named, run.idempotency_key, one, keys[one.run_id])
    ]


def _asks_the_same(
    one: QuestionRecord, own_key: str | None, other: QuestionRecord, its_key: str | None
) -> bool:
    """Compare word for word. Where one names a part of its run key, the other may name its own."""
    ours, theirs = _words(own_key or ""), _words(its_key or "")
    renamed = set(zip(ours, theirs, strict=True)) if len(ours) == len(theirs) else set()
    renamed.add((one.run_id, other.run_id))
    first, second = (_words(f"{asked.effect_key} {asked.text}") for asked in (one, other))
    is_same_call = (one.effect, one.destination, len(first)) == (other.effect, other.destination, len(second))
    return is_same_call and all(a == b or (a, b) in renamed for a, b in zip(first, second, strict=True))


def _words(text: str) -> list[str]:
    return re.split(r"[\s:/']", text)


async def approve_each(service: RunService, questions: list[QuestionRecord], *, by: str) -> int:
    """Record each approval. Return how many were recorded: another person may have answered meanwhile."""

    async def approve(one: QuestionRecord) -> bool:
        command = answer_command(one.run_id, one.effect_key, approved=True, by=by, question=one.id)
        try:
            await commit_answer(service.engine, command)
        except ActionRefused:
            return False
        return True

    return sum(
        [
            sum(await asyncio.gather(*map(approve, some)))
            for some in batched(questions, _AT_ONCE, strict=False)
        ]
    )
