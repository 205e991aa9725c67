"""Records spans for decisions about a run: resolutions, approvals, rejections and signals."""

from __future__ import annotations

from typing import TYPE_CHECKING

from opentelemetry import trace

from effectlog.model import MarkKind
from effectlog.store import commands as c
from effectlog.store.rules.questions import effect_key_of, question_of
from effectlog.telemetry import attributes, spans, trace_context
from effectlog.telemetry.history import links_of
from effectlog.telemetry.observer import Decider

if TYPE_CHECKING:
    from opentelemetry.trace import Span

    from effectlog.store.rows import StoredRun
    from effectlog.telemetry.observer import Decision


def decider(command: Decision, run: StoredRun | None) -> Decider:
    """Start a span for a decision, with links to the spans of the affected run."""
    name, found = _described(command)
    found |= {"effectlog.run.id": command.run_id} | attributes.of_decider(command.by)
    if run is not None:
        about = _effect(run, command.key)
        name = f"{name} {about['effectlog.effect']}" if about else name
        found |= {"effectlog.task": run.row.task} | about
    links = [] if run is None else links_of(run, run.attempts)
    return _Deciding(spans.tracer().start_span(name, attributes=found, links=links))


def _effect(run: StoredRun, key: str) -> attributes.Attributes:
    """Return an effect's attributes from its record, or from its approval question if it has no record."""
    for effect in run.effects:
        if effect.key == key:
            return attributes.of_effect(effect)
    for mark in run.marks:
        if mark.kind is MarkKind.QUESTION and effect_key_of(mark) == key:
            return {"effectlog.effect": question_of(mark).effect}
    return {}


def _described(command: Decision) -> tuple[str, attributes.Attributes]:
    """Return the span name and attributes for a decision."""
    match command:
        case c.SettleEffect():
            outcome = "Applied" if command.applied else "NotApplied"
            return "resolve", {"effectlog.outcome": outcome, **attributes.of_key(command.key)}
        case c.AnswerQuestion():
            outcome = "approved" if command.approved else "rejected"
            operation = "approve" if command.approved else "reject"
            return operation, {"effectlog.outcome": outcome, **attributes.of_key(command.key)}
        case c.Mark():
            return "send", attributes.of_wait(command.kind, command.key)


class _Deciding(spans.EndsWithBlock, Decider):
    __slots__ = ("_span",)

    def __init__(self, span: Span) -> None:
        inside = trace.set_span_in_context(span)
        super().__init__(trace_context.traceparent(inside) if span.is_recording() else None)
        self._span = span
