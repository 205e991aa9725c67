"""Renders HTML pages, escaping stored text and isolating it from the surrounding text."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup
from starlette.responses import HTMLResponse, RedirectResponse

from effectlog._base.printable import (
    ago,
    counted,
    effect_state,
    error_text,
    listed,
    moment,
    pace,
    printable,
    span,
)
from effectlog._core.keys import operation_id
from effectlog._core.runs.records import jsonable
from effectlog.ui.access import digest

if TYPE_CHECKING:
    from starlette.requests import Request


def _stored(text: object) -> Markup:
    """Escape markup, control characters and bidirectional marks in untrusted text."""
    return Markup("<bdi>{}</bdi>").format(printable(text))


def _when(at: datetime | None) -> Markup:
    if at is None:
        return Markup("-")
    return Markup('<time datetime="{}" title="{}">{}</time>').format(at.isoformat(), moment(at), ago(at))


def _value(value: object, most: int = 5000) -> str:
    """Format a stored value as JSON, truncated to ``most`` characters because it may be megabytes long."""
    text = json.dumps(jsonable(value), ensure_ascii=False)
    more = f"… ({len(text):,} characters; 'effectlog show --json' has them all)" if len(text) > most else ""
    return printable(text[:most]) + more


_PAGES = Environment(
    loader=PackageLoader("effectlog.ui"),
    autoescape=True,
    undefined=StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
)
_PAGES.globals["operation_id"] = operation_id
_PAGES.filters |= {
    "stored": _stored,
    "printable": printable,
    "when": _when,
    "moment": moment,
    "pace": pace,
    "span": span,
    "value": _value,
    "digest": digest,
    "effect_state": effect_state,
    "error_text": error_text,
    "counted": counted,
    "listed": listed,
}


def page(request: Request, template: str, *, status: int = 200, **shown: Any) -> HTMLResponse:
    """Render a template. The template variable ``base`` is the path at which the application is mounted."""
    html = _PAGES.get_template(template).render(
        base=request.scope.get("root_path", ""), path=request.url.path, now=datetime.now(UTC), **shown
    )
    return HTMLResponse(html, status)


def redirect(request: Request, path: str) -> RedirectResponse:
    """Send the browser to a path of this application, wherever it is mounted."""
    return RedirectResponse(request.scope.get("root_path", "") + path, 303)
