"""The run detail page: status, timeline of attempts, journal and related runs."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, NamedTuple

from effectlog.printable import totals
from effectlog.runs.tree import above, below
from effectlog.ui.access import Action, Visitor
from effectlog.ui.overview import why_it_waits
from effectlog.ui.render import page

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

    from starlette.requests import Request
    from starlette.responses import Response

    from effectlog.log import EffectLog
    from effectlog.model import AttemptRecord, EffectRecord, MarkRecord, QuestionRecord, RunRecord
    from effectlog.runs.service import RunService
    from effectlog.store.rows import StoredSummary


# --- Abridges a long table to its totals, open rows and last rows, or paginates it --------------------------

_LAST = 20
_MOST_OPEN = 100
_PAGE = 500


class Excerpt(NamedTuple):
    """The displayed part of a table. ``totals`` counts rows by state, and is empty for a short table."""

    name: str
    rows: Sequence[Any]
    totals: str = ""
    begins: int = 0
    """The 1-based number of this page's first row, or 0 if the table is not paginated."""
    later: int = 0
    """The number of the next page's first row, or 0 if there is no next page."""


def excerpt(
    noun: str,
    rows: Sequence[Any],
    state: Callable[[Any], str],
    still_open: Collection[str],
    given: Mapping[str, str],
) -> Excerpt:
    """Select the rows to display.

    ``state`` returns a row's state. Rows whose state is in ``still_open`` are shown even if they are old.
    ``given`` holds the query parameters: ``all`` names the table to paginate, and ``from`` its first row.
    """
    name = f"{noun}s"
    if len(rows) <= 2 * _LAST:
        return Excerpt(name, rows)
    states = [state(row) for row in rows]
    told = totals(noun, states)
    if given.get("all") == name:
        number = given.get("from", "")[:9]
        begins = min(max(int(number) if number.isdecimal() else 1, 1), len(rows))
        later = begins + _PAGE
        return Excerpt(name, rows[begins - 1 : later - 1], told, begins, later if later <= len(rows) else 0)
    found = list(zip(rows, states, strict=True))
    opened = [row for row, each in found if each in still_open][:_MOST_OPEN]
    last = [row for row, each in found[-_LAST:] if each not in still_open]
    return Excerpt(name, [*opened, *last], told)


# --- Lays out a run's attempts and requests on a time axis, with one lane per worker ------------------------

_NARROWEST = 0.6
"""The minimum width that keeps a bar visible, as a percentage of the axis."""


class Bar(NamedTuple):
    """The time span of an attempt or effect. ``left`` and ``width`` are percentages of the axis."""

    left: float
    width: float
    kind: str
    title: str


class Lane(NamedTuple):
    """One worker's attempts, and the effects whose last request that worker made."""

    worker: str
    attempts: tuple[Bar, ...]
    effects: tuple[Bar, ...]


class Timeline(NamedTuple):
    """A run's time axis, with lanes ordered by when each worker first claimed the run."""

    start: datetime
    end: datetime
    lanes: tuple[Lane, ...]


def timeline(run: RunRecord, now: datetime) -> Timeline | None:
    """Return the run's timeline, or None if the run has no attempts yet."""
    if not run.attempts:
        return None
    start = run.attempts[0].started_at
    end = max([_end(attempt, now) for attempt in run.attempts])
    axis = _Axis(start, end)
    workers = dict.fromkeys(attempt.worker for attempt in run.attempts)
    lanes = tuple(Lane(worker, *_bars(axis, run, worker, now)) for worker in workers)
    return Timeline(start, end, lanes)


def _end(attempt: AttemptRecord, now: datetime) -> datetime:
    return attempt.ended_at or max(now, attempt.started_at)


class _Axis(NamedTuple):
    start: datetime
    end: datetime

    def bar(self, since: datetime, until: datetime, kind: str, title: str) -> Bar:
        length = max((self.end - self.start).total_seconds(), 0.001)
        left = min(max((since - self.start).total_seconds() / length * 100, 0.0), 100 - _NARROWEST)
        width = max((until - since).total_seconds() / length * 100, _NARROWEST)
        return Bar(round(left, 2), round(min(width, 100 - left), 2), kind, title)


def _bars(axis: _Axis, run: RunRecord, worker: str, now: datetime) -> Iterator[tuple[Bar, ...]]:
    attempts = [attempt for attempt in run.attempts if attempt.worker == worker]
    yield _merge_overlapping(
        axis.bar(
            attempt.started_at,
            _end(attempt, now),
            attempt.outcome or "running",
            f"attempt {attempt.number}: {attempt.outcome or 'under way'}",
        )
        for attempt in attempts
    )
    numbers = {attempt.number: attempt for attempt in attempts}
    yield _merge_overlapping(
        axis.bar(
            effect.started_at,
            effect.finished_at or _end(numbers[effect.attempt], now),
            "in-doubt" if effect.in_doubt else effect.state,
            f"{effect.key}: {_state(effect)}",
        )
        for effect in run.effects
        if effect.attempt in numbers
    )


def _merge_overlapping(bars: Iterable[Bar]) -> tuple[Bar, ...]:
    """Merge bars that would be drawn on top of each other, because a run may have thousands."""
    places: dict[tuple[str, int, int], list[Bar]] = {}
    for bar in bars:
        place = bar.kind, round(bar.left / _NARROWEST), round(bar.width / _NARROWEST)
        places.setdefault(place, []).append(bar)
    return tuple(alike[0] if len(alike) == 1 else _joined(alike) for alike in places.values())


def _joined(bars: list[Bar]) -> Bar:
    left, right = min(bar.left for bar in bars), max(bar.left + bar.width for bar in bars)
    first = bars[0]
    return Bar(left, round(right - left, 2), first.kind, f"{first.title}, and {len(bars) - 1:,} more")


def _state(effect: EffectRecord) -> str:
    requests = f"{effect.requests} request{'' if effect.requests == 1 else 's'}"
    return f"{'in doubt' if effect.in_doubt else effect.state}, {requests}"


# --- The run detail page: status, timeline of attempts, journal and related runs ----------------------------

_RELATIVES = 50


class Relative(NamedTuple):
    """A run in the same parent-child tree as the displayed run."""

    depth: int
    run: StoredSummary


async def _relatives(log: RunService, run_id: str) -> list[Relative]:
    """Return the run's ancestors, the run and its descendants, or an empty list if it has no relatives."""
    run = await log.summary(run_id)
    up = [*await above(log, run, _RELATIVES), run]
    down = await below(log, run_id, _RELATIVES)
    tree = [*enumerate(up), *((len(up) - 1 + depth, child) for depth, child in down)]
    return [Relative(depth, relative) for depth, relative in tree] if len(tree) > 1 else []


async def one_run(request: Request) -> Response:
    """Show a run's stored data. Values and tracebacks require the ``values`` permission."""
    visitor = Visitor(request)
    log: EffectLog = request.app.state.log
    stored = await visitor.run(request.path_params["run_id"])
    await visitor.require_of(stored, Action.LOOK, stored.row.task)
    run = await log.run_service.record_of(stored)
    given = request.query_params
    tables: dict[str, Any] = {
        "attempts": excerpt("attempt", run.attempts, _attempt, ["under way"], given),
        "effects": excerpt("effect", run.effects, _effect, ["in doubt", "started"], given),
        "questions": excerpt("question", run.questions, _question, ["open"], given),
        "marks": excerpt("mark", run.marks, _mark, [], given),
    }
    return page(
        request,
        "run.html",
        run=run,
        **tables,
        timeline=timeline(run, datetime.now(UTC)),
        waits=await why_it_waits(log.run_service, run),
        relatives=await _relatives(log.run_service, run.id),
        values=await visitor.may(Action.VALUES, run.task),
        may={action.value: await visitor.may(action, run.task) for action in (Action.RETRY, Action.CANCEL)},
        may_approve=await visitor.may_each(Action.APPROVE, [q.effect for q in tables["questions"].rows]),
        may_resolve=await visitor.may_each(
            Action.RESOLVE, [effect.name for effect in tables["effects"].rows if effect.in_doubt]
        ),
    )


def _attempt(attempt: AttemptRecord) -> str:
    return attempt.outcome or "under way"


def _effect(effect: EffectRecord) -> str:
    return "in doubt" if effect.in_doubt else effect.state


def _question(question: QuestionRecord) -> str:
    return "open" if question.open else question.answer or "void"


def _mark(mark: MarkRecord) -> str:
    return mark.kind
