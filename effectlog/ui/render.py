"""Renders HTML pages, escaping stored text and isolating it from the surrounding text."""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse

from effectlog._base.model import EffectRecord, EffectState, RunState
from effectlog._base.printable import counted, listed, moment, printable
from effectlog._core.keys import operation_id
from effectlog._core.next_step import Need, resent_by_retry
from effectlog._core.runs.records import jsonable
from effectlog._tools.operator import words
from effectlog._tools.operator.formats import (
    ago,
    effect_state,
    known_of_requests,
    may_have_copies,
    pace,
    why_replayed,
)
from effectlog.log import EffectLog
from effectlog.store.protocol import RunFilter
from effectlog.ui.access import Action, Visitor, digest

_MOST_NEEDY = 99
NOT_APPLIED_BY = "settled as not applied by"
"""Begins a line of evidence. The store adds one when a later outcome replaces that decision."""
_NOT_APPLIED = re.compile(rf"^{NOT_APPLIED_BY} (.+) (?:before|at ([\d :-]+ UTC))$", re.MULTILINE)


def _stored(text: object) -> Markup:
    """Escape markup, control characters and bidirectional marks in untrusted text."""
    return Markup("<bdi>{}</bdi>").format(printable(text))


def _when(at: datetime | None) -> Markup:
    if at is None:
        return Markup("-")
    return Markup('<time datetime="{}" title="{}">{}</time>').format(at.isoformat(), moment(at), ago(at))


def _value(value: object, most: int = 5000) -> str:
    """Format a stored value as JSON, truncated to ``most`` characters because it may be megabytes long."""
    text = words.value_text(jsonable(value))
    more = f"… ({len(text):,} characters; 'effectlog show --json' has them all)" if len(text) > most else ""
    return printable(text[:most]) + more


def _decisions(effect: EffectRecord) -> list[tuple[str, str, str]]:
    """Return what was decided about an effect, by whom, and when if that is still stored. Oldest first."""
    found = [("It did not happen", by, at) for by, at in _NOT_APPLIED.findall(effect.evidence or "")]
    if effect.resolved_by:
        happened = effect.state is EffectState.COMPLETED
        at = moment(effect.finished_at) if effect.finished_at and (happened or effect.requests == 1) else ""
        if happened or all(by != effect.resolved_by for _, by, _ in found):
            found.append(("It happened" if happened else "It did not happen", effect.resolved_by, at))
    timed = {(what, by) for what, by, at in found if at}
    return [(what, by, at) for what, by, at in found if at or (what, by) not in timed]


_PAGES = Environment(
    loader=PackageLoader("effectlog.ui"),
    autoescape=True,
    undefined=StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
)
_PAGES.globals |= {"operation_id": operation_id, "store": "", "needy": ""}
_PAGES.globals |= {"Need": Need, "resent_by_retry": resent_by_retry}
_PAGES.globals |= {"many_doubts": words.MANY_DOUBTS, "release_many": words.RELEASE_MANY}
_PAGES.filters |= {
    "stored": _stored,
    "printable": printable,
    "when": _when,
    "moment": moment,
    "pace": pace,
    "run_key": words.run_key,
    "duration": words.duration,
    "value": _value,
    "digest": digest,
    "was_held": words.was_held,
    "decisions": _decisions,
    "other_evidence": lambda effect: _NOT_APPLIED.sub("", effect.evidence or "").strip(),
    "effect_state": effect_state,
    "why_replayed": why_replayed,
    "known_of_requests": known_of_requests,
    "may_have_copies": may_have_copies,
    "error_text": words.error_text,
    "plain": words.plain,
    "name": lambda path: _stored(words.name(path)),
    "counted": counted,
    "listed": listed,
}


async def page(
    request: Request, template: str, *, linked: Iterable[str | None] = (), **shown: Any
) -> HTMLResponse:
    """Render a page. A visitor who may view all runs also sees the store and the keys of ``linked`` runs."""
    log: EffectLog = request.app.state.log
    engine, keys = log.run_service.engine, {}
    # The page may report an action that is already done, and authorize= may know only tasks' names.
    with suppress(Exception):
        if await Visitor(request).may(Action.LOOK):
            shown["store"] = words.store_name(engine.store.name)
            for run_id in set(filter(None, linked)):
                if run := await engine.read(engine.store.summary(run_id)):
                    keys[run_id] = run.idempotency_key
            needy = await _needy(log)
            shown["needy"] = f"{_MOST_NEEDY}+" if needy > _MOST_NEEDY else needy
    return render(request, template, run_keys=keys, **shown)


async def _needy(log: EffectLog) -> int:
    """Count the runs that are held, have failed or have a doubt to decide, with bounded reads."""
    service, states, limit = log.run_service, (RunState.HELD, RunState.FAILED), _MOST_NEEDY + 1
    count = sum([await service.count(RunFilter(state, limit=limit)) for state in states])
    if count < limit and "unsettled" in service.engine.reads.native:
        doubts = await log.list_doubts(limit=2 * limit)
        count += len({one.run_id for one in doubts if one.next_look is None and one.state not in states})
    return count


def render(request: Request, template: str, *, status: int = 200, **shown: Any) -> HTMLResponse:
    """Render a template. The template variable ``base`` is the path at which the application is mounted."""
    shown["read_only"] = getattr(request.app.state, "read_only", False)
    html = _PAGES.get_template(template).render(
        base=request.scope.get("root_path", ""), path=request.url.path, now=datetime.now(UTC), **shown
    )
    return HTMLResponse(html, status)


def redirect(request: Request, path: str, status: int = 303) -> RedirectResponse:
    """Send the browser to a path of this application, wherever it is mounted."""
    return RedirectResponse(request.scope.get("root_path", "") + path, status)
