"""Formats untrusted text, times, durations and counts for display.

Keys, names and errors must not be able to send control sequences to a terminal. Text is stored unchanged, and
is escaped only when it is displayed or logged.
"""

from __future__ import annotations

import re
import shlex
import sys
from collections import Counter
from datetime import UTC, datetime
from types import MappingProxyType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from effectlog._base.model import EffectRecord, ErrorInfo, Waiting

_OURS = re.compile(r"^effectlog\.(?:errors\.)?(\w+)$")
_LONGEST = 80
"""The maximum number of characters of a key that a message quotes."""
_AWAITED = {"rate": "a slot: rate limit", "doubt": "the next check of the in-doubt effect"}
"""Display labels for the kinds of wait whose stored name is not self-explanatory."""
_UNSEEN = frozenset(
    map(
        chr,
        (
            *(0x5C, 0x34F, 0x115F, 0x1160, 0x17B4, 0x17B5, 0x2800, 0x3164, 0xFFA0),
            *range(0x180B, 0x1810),
            *range(0xFE00, 0xFE10),
            *range(0xE0100, 0xE01F0),
        ),
    )
)
"""The backslash, and invisible characters that Python considers printable (fillers, joiners, selectors)."""


def printable(text: object) -> str:
    """Escape control characters and lone surrogates, but keep line breaks."""
    return "\n".join(map(_escaped, str(text).split("\n")))


def one_line(text: object) -> str:
    """Escape the text and collapse it to one line, so that it can't forge another line of output."""
    return _escaped(" ".join(str(text).split()))


def shown(value: object) -> str:
    """Return the ``repr`` of a key or other value for use in a message, truncated if it is long."""
    text = value if isinstance(value, str) else repr(value)
    if len(text) <= _LONGEST:
        return repr(value)
    start = text[:_LONGEST]
    return f"{start!r}… ({len(text)} characters)" if text is value else f"{start}…"


def spelled_out(text: str) -> str:
    """Escape characters that are invisible or that change how the surrounding text is displayed."""
    return "".join(char if char.isprintable() and char not in _UNSEEN else _escape(char) for char in text)


def quoted(spelled: str) -> str:
    """Put an already escaped value in double quotes, to separate it from the surrounding words."""
    return '"' + spelled.replace('"', '\\"') + '"'


def _escaped(line: str) -> str:
    if line.isprintable():
        return line
    return "".join(char if char.isprintable() else _escape(char) for char in line)


def _escape(char: str) -> str:
    return char.encode("unicode_escape").decode("ascii")


def shell_word(text: str) -> str:
    """Quote the text as one printable shell word, for a command that the user can paste."""
    if sys.platform == "win32":
        return _windows_word(text)
    if text.isprintable():
        return shlex.quote(text)
    # Bash, zsh and ksh support ``$'...'``. Each byte is escaped separately, so that the locale is irrelevant.
    return "$'" + "".join(char if char.isprintable() else _bytes(char) for char in _quoted(text)) + "'"


def _windows_word(text: str) -> str:
    """Quote the text for both cmd and PowerShell, or else for PowerShell alone. Neither executes a part."""
    if re.fullmatch(r"(?!-)[\w+=:./-]+", text, re.ASCII):
        return text
    if text.isprintable() and not re.search(r'["\u201c-\u201e$`]|%.*%|\\$', text):
        return f'"{text}"'
    # cmd ignores single quotes, so what it would act on is shown as an escape.
    inert = "".join(char if char.isprintable() and char not in '"&|<>' else _bytes(char) for char in text)
    return "'" + re.sub(r"['\u2018-\u201b]", r"\g<0>\g<0>", inert) + "'"


def _quoted(text: str) -> str:
    return text.replace("\\", "\\\\").replace("'", "\\'")


def _bytes(char: str) -> str:
    return "".join(f"\\x{byte:02x}" for byte in char.encode("utf-8", "surrogatepass"))


def effect_command(verb: str, run_id: str, key: str, options: str, value: str = "") -> str:
    """Return a pasteable ``effectlog VERB RUN KEY value options`` command for an effect or signal."""
    named = f"{shell_word(run_id)} {shell_word(key)}{value and ' '}{value}"
    if key.startswith("-"):  # The CLI would parse the key as an option.
        return f"effectlog {verb} {options} -- {named}"
    return f"effectlog {verb} {named} {options}"


def shortened(text: str, limit: int) -> str:
    return text if len(text) <= limit else text[: max(1, limit - 1)] + "…"


def error_text(error: ErrorInfo | None) -> str:
    """Format an error for a table cell, omitting the ``effectlog.`` prefix of its type."""
    if error is None:
        return ""
    name = _OURS.sub(r"\1", error.type)
    return f"{name}: {error.message}"


def effect_state(effect: EffectRecord) -> str:
    """Return an effect's state as the command line and the web page word it."""
    return "in doubt" if effect.in_doubt else str(effect.state) + (" permanently" if effect.final else "")


def why_replayed(effect: EffectRecord) -> str:
    """Explain why no attempt sends an effect that has ``followed_by``."""
    return (
        f"Its error is replayed, because the task went on to {effect.followed_by}, and a later step may "
        "have replaced it. A retry doesn't send it; only a new run would."
    )


def ago(moment: datetime, now: datetime | None = None) -> str:
    """Format a time relative to now, such as ``3 min ago`` or ``in 5 s``."""
    seconds = ((now or datetime.now(UTC)) - moment).total_seconds()
    return f"in {span(-seconds)}" if seconds < 0 else f"{span(seconds)} ago"


def span(seconds: float) -> str:
    """Format a duration in the largest suitable unit."""
    if 0 < seconds < 1:
        return f"{seconds * 1000:.0f} ms"
    for unit, size in (("d", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.0f} s"


def pace(per_second: float | None) -> str:
    """Format a rate, such as ``90 a second`` or ``one in 2 min``."""
    if per_second is None:
        return "none"
    return f"{per_second:g} a second" if per_second >= 1 else f"one in {span(1 / per_second)}"


def moment(at: datetime | None) -> str:
    return "-" if at is None else f"{at.astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC"


def awaited(
    waiting: Waiting,
    held: Mapping[str, Sequence[str]] = MappingProxyType({}),
    short: Callable[[str], str] = str,
) -> str:
    """Describe a run's wait, such as ``signal delivery:A-42 until 2026-12-03 10:00:00 UTC``.

    ``held`` maps held runs to their effects in doubt. These effects are shown because a run that awaits a
    held run also depends on a person's decision. ``short`` abbreviates run ids.
    """
    if waiting.run_ids:
        doubts = [
            f"{', '.join(map(one_line, held[run_id]))} of run {short(run_id)} is in doubt"
            if held[run_id]
            else f"run {short(run_id)} waits for a person"
            for run_id in waiting.run_ids
            if run_id in held
        ]
        first, *others = waiting.run_ids
        runs = counted(len(waiting.run_ids), "run") if others else f"run {short(first)}"
        return "; ".join([runs, *doubts])
    until = "" if waiting.until is None else f" until {moment(waiting.until)}"
    what = _AWAITED.get(waiting.kind, str(waiting.kind))
    return f"{what} {one_line(waiting.key)}{until}"


def counted(count: int, noun: str) -> str:
    """Format a count with its noun, such as ``1 run`` or ``2 runs``."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def listed(names: Sequence[str], most: int) -> str:
    """Join the first ``most`` names and count the rest, such as ``a, b and 3 more``."""
    more = f" and {len(names) - most:,} more" if len(names) > most else ""
    return ", ".join(names[:most]) + more


def totals(noun: str, states: Iterable[str]) -> str:
    """Format the total and the count per state, such as ``60 effects: 59 completed, 1 in doubt``."""
    found = Counter(states)
    each = ", ".join(f"{count:,} {state}" for state, count in found.most_common())
    return f"{counted(found.total(), noun)}: {each}"


ONLY_REPLAYED = (
    "an effect has failed permanently, and every attempt sees that again: make a new run, with another key; "
    "it repeats this run's completed effects"
)
"""What to say instead of advising a retry, if a run has ended with a ``final=`` error."""


def sent_by_retry(in_doubt: int, store: str = "") -> str:
    """Describe which effects ``effectlog retry`` may resend, given the number of effects in doubt.

    ``store`` is the ``--store`` option for the suggested command, with a leading space.
    """
    kept = "completed effects are not sent again"
    if not in_doubt:
        return kept
    doubts = "1 effect is" if in_doubt == 1 else f"{in_doubt:,} effects are"
    return f"{kept}, but {doubts} in doubt and may be resent: see 'effectlog doubts{store}' first"


def size(count: int) -> str:
    amount = float(count)
    for unit in ("B", "KiB", "MiB"):
        if amount < 1024:  # noqa: PLR2004 - bytes per KiB
            return f"{amount:.0f} {unit}"
        amount /= 1024
    return f"{amount:.1f} GiB"
