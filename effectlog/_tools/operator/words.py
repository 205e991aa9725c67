"""Rewords effectlog's stored terms for operators. The store and JSON output keep the originals."""

from __future__ import annotations

import json
import re
from typing import Any

from effectlog._base.error_info import without_old_advice
from effectlog._base.model import ErrorInfo, RunState, RunSummary
from effectlog._base.printable import one_line

_TERMS = {
    "timed_out": "timed out",
    "expired": "worker lost",
    "released": "handed back",
    "waited": "began a wait",
    "over": "deadline passed",
    "doubt": "look-ups began",
    "void": "question withdrawn",
    "result": "outcome of another run",
}
"""Outcomes of attempts and kinds of marks."""
_PHRASES = {
    "its policy is to hold": "its outcome is unknown, so a person must decide",
    "the send horizon passed": "the time for a safe repeat ended",
    " (send horizon passed)": "",
    "__main__.": "",
}
"""Phrases that stored errors may have, each with the words that are shown for it."""
MANY_DOUBTS = 5
"""The number of doubts from which ``doctor`` and the web page name the commands for many."""
RELEASE_MANY = (
    "If the provider has confirmed that none arrived, or a copy is harmless, 'effectlog resolve --effect "
    "EFFECT --not-applied --by YOU' prints a plan to send all held ones again"
)


def plain(text: str) -> str:
    """Reword a term or a sentence that effectlog has stored. Never pass an application's own text."""
    for phrase, better in _PHRASES.items():
        text = text.replace(phrase, better)
    return _TERMS.get(text) or without_old_advice(text)


def explained(term: str) -> str:
    """Follow an obscure term with its meaning. Commands keep the term, because scripts search for it."""
    return f"{term}: {_TERMS[term]}" if term in _TERMS.keys() - {"timed_out", "waited"} else term


def name(path: str) -> str:
    """Shorten the name of a task, an effect or a class by the parts that only Python needs."""
    return re.sub(r"^__(mp_)?main__\.|<locals>\.", "", path)


def run_key(key: str) -> str:
    """Fit a run key into a heading or a cell. Long keys often differ only at their end."""
    if undone := re.fullmatch(r"dead:[0-9a-f-]{28}(\w{8}):undo", key):
        return f"undo of run {undone[1]}"
    return re.sub(r"(?s)^(.{50}).{2,}(.{30})$", r"\1…\2", key)


def was_held(run: RunSummary) -> bool:
    """Whether the run's error is only the reason for a hold that its cancellation has ended."""
    return run.state is RunState.CANCELLED and getattr(run.error, "type", "") == "effectlog.EffectHeld"


def error_text(error: ErrorInfo | None) -> str:
    """Format an error. effectlog's own messages are complete without their type."""
    if error is None:
        return ""
    if error.type.startswith("effectlog.") and error.message:
        return plain(error.message)
    return ": ".join(filter(None, (name(error.type), error.message)))


def error_line(error: ErrorInfo | None) -> str:
    """Format an error as ``doubts`` prints it. ``resolve --error-contains`` searches the same text."""
    return "" if error is None else one_line(f"{error.type}: {error.message}")


def value_text(value: object) -> str:
    """Format the result of ``jsonable``, with a Pydantic model's attributes but not its bookkeeping."""
    return json.dumps(json.loads(json.dumps(value), object_hook=_attributes), ensure_ascii=False)


def _attributes(fields: dict[str, Any]) -> dict[str, Any]:
    fields.pop("__pydantic_fields_set__", None)
    for group in ("__pydantic_extra__", "__pydantic_private__"):
        if isinstance(fields.get(group), dict) and fields.keys().isdisjoint(fields[group]):
            fields |= fields.pop(group)
    return fields


def duration(seconds: float) -> str:
    """Format a duration precisely enough to tell the ticks of an axis apart: ``1.25 s``, ``1 min 17 s``."""
    for unit, size, part, step in (("d", 86400, "h", 3600), ("h", 3600, "min", 60), ("min", 60, "s", 1)):
        if round(seconds) >= size:
            whole, rest = divmod(round(seconds), size)
            return f"{whole} {unit}" + (f" {rest // step} {part}" if rest >= step else "")
    return f"{seconds:.3g} s" if abs(round(seconds, 3)) >= 1 else f"{round(seconds * 1000, 2):.3g} ms"


def store_name(address: str) -> str:
    """Remove credentials, in case a user's own store has left them in its name."""
    address = re.sub(r"://(?!/)(?:[^?]*|[^/?]*:[^=]*)@", "://", address)
    return re.sub(r"(?is)(pass\w*|pwd|secret|token|key)\s*=.*", r"\1=…", address)
