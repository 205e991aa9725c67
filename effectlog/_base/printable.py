"""Formats untrusted text, times, durations and counts for display.

Keys, names and errors must not be able to send control sequences to a terminal. Text is stored unchanged, and
is escaped only when it is displayed or logged.
"""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta

_LONGEST = 80
"""The maximum number of characters of a key that a message quotes."""
_FILLERS = (0x34F, 0x115F, 0x1160, 0x17B4, 0x17B5, 0x2800, 0x3164, 0xFFA0)
_SELECTORS = (*range(0x180B, 0x1810), *range(0xFE00, 0xFE10), *range(0xE0100, 0xE01F0))
_UNSEEN = frozenset(map(chr, (ord("\\"), *_FILLERS, *_SELECTORS)))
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
    escaped = text.replace("\\", "\\\\").replace("'", "\\'")
    # Bash, zsh and ksh support ``$'...'``. Each byte is escaped separately, so that the locale is irrelevant.
    return "$'" + "".join(char if char.isprintable() else _bytes(char) for char in escaped) + "'"


def _windows_word(text: str) -> str:
    """Quote the text for both cmd and PowerShell, or else for PowerShell alone. Neither executes a part."""
    if re.fullmatch(r"(?!-)[\w+=:./-]+", text, re.ASCII):
        return text
    if text.isprintable() and not re.search(r'["\u201c-\u201e$`]|%.*%|\\$', text):
        return f'"{text}"'
    # cmd ignores single quotes, so what it would act on is shown as an escape.
    inert = "".join(char if char.isprintable() and char not in '"&|<>' else _bytes(char) for char in text)
    return "'" + re.sub(r"['\u2018-\u201b]", r"\g<0>\g<0>", inert) + "'"


def _bytes(char: str) -> str:
    return "".join(f"\\x{byte:02x}" for byte in char.encode("utf-8", "surrogatepass"))


def effect_command(verb: str, run_id: str, key: str, options: str, value: str = "") -> str:
    """Return a pasteable ``effectlog VERB RUN KEY value options`` command for an effect or signal."""
    named = f"{shell_word(run_id)} {shell_word(key)}{value and ' '}{value}"
    if key.startswith("-"):  # The CLI would parse the key as an option.
        return f"effectlog {verb} {options} -- {named}"
    return f"effectlog {verb} {named} {options}"


def moment(at: datetime | None) -> str:
    return "-" if at is None else f"{at.astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC"


def counted(count: int, noun: str) -> str:
    """Format a count with its noun, such as ``1 run`` or ``2 runs``."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def listed(names: Sequence[str], most: int) -> str:
    """Join the first ``most`` names and count the rest, such as ``a, b and 3 more``."""
    more = f" and {len(names) - most:,} more" if len(names) > most else ""
    return ", ".join(names[:most]) + more


NEXT_CALL = "waits for the next call with its key"
"""What to say instead of advising a worker, a retry or a new key, if a run's task has ``ignore=``."""


def sentences(*parts: str) -> str:
    """Join the parts that aren't empty. An error's own text may end with a full stop or a colon."""
    *first, last = [*filter(None, parts)] or [""]
    return "".join(f"{part.rstrip().rstrip('.:')}. " for part in first) + last


def in_words(duration: timedelta) -> str:
    """Format a duration with its units spelled out, such as ``1 hour 30 minutes``."""
    minutes, seconds = divmod(duration.seconds, 60)
    parts = {"day": duration.days, "hour": minutes // 60, "minute": minutes % 60, "second": seconds}
    parts["millisecond"] = duration.microseconds // 1000
    return " ".join(counted(count, unit) for unit, count in parts.items() if count) or "0 seconds"
