"""One reader for each kind of text that people type or save: ids, JSON, paths, durations and times."""

# ruff: noqa: PTH111, PTH112, PTH113 - pathlib raises for names that no file can have

from __future__ import annotations

import codecs
import json
import math
import os
import re
import unicodedata
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from os.path import expanduser, expandvars, isdir, isfile, lexists
from pathlib import Path
from typing import Any, BinaryIO

from effectlog._base.printable import counted, shown
from effectlog._base.written_numbers import written
from effectlog.errors import ConfigurationError

# --- Ids, keys and names ------------------------------------------------------------------------------------

_NO_BREAK = "\u00a0\u2007\u2009\u202f"
_INVISIBLE = "\u00ad\u200b\u200e\u200f\u202a\u202b\u202c\u202d\u202e\u2060\u2066\u2067\u2068\u2069\ufeff"
_WIDE = "\u2000\u2001\u2002\u2003\u2004\u2005\u2006\u2008\u200a\u2028\u2029\u205f\u3000"
BLANKS = f" \t\n\v\f\r\x1a\x85\u200c\u200d{_NO_BREAK}{_INVISIBLE}{_WIDE}"
"""Characters that are invisible at the start or end of a string."""
DASHES = "-\u2010\u2011\u2012\u2013\u2014\u2015\u2212"
QUOTES = "\"'`\u2018\u2019\u201c\u201d\u201e"
_COMMENT = re.compile(r"\s#(?!\d).*")

_VISIBLE = str.maketrans(_NO_BREAK, " " * len(_NO_BREAK), _INVISIBLE)
_ONE_DASH = str.maketrans(DASHES, "-" * len(DASHES))
_NO_DASHES = re.compile(r"([0-9a-f]{8})([0-9a-f]{4})([0-9a-f]{4})([0-9a-f]{4})([0-9a-f]{12})")
_CHARACTER_NAMES = {
    " ": "a blank",
    "\t": "a tab",
    "\n": "a line end",
    "\r": "a carriage return, the line end of Windows",
    "\u00a0": "a no-break blank",
    "\ufeff": "a byte order mark",
}
_BOMS = {
    codecs.BOM_UTF8: "UTF-8",
    codecs.BOM_UTF32_LE: "UTF-32",
    codecs.BOM_UTF32_BE: "UTF-32",
    codecs.BOM_UTF16_LE: "UTF-16",
    codecs.BOM_UTF16_BE: "UTF-16",
}


def visible(text: str) -> str:
    """Return the text as a person sees it: trimmed, with plain spaces, and NFC-normalised."""
    return unicodedata.normalize("NFC", text.strip(BLANKS).translate(_VISIBLE))


def stray_character(text: str) -> str | None:
    """Describe an invisible character in the text, as in ``ends in a blank (U+0020)``, or return None."""
    inside = next((char for char in text if ord(char) in _VISIBLE), "")
    for place, char in (("ends in", text[-1:]), ("begins with", text[:1]), ("contains", inside)):
        if char and char in BLANKS:
            name = _CHARACTER_NAMES.get(char) or f"the character {unicodedata.name(char, 'control').lower()}"
            return f"{place} {name} (U+{ord(char):04X})"
    return None


def _unwrapped(text: str) -> str:
    """Return the visible text without any quotes or trailing comment left over from an env file."""
    return visible(_COMMENT.sub("", text)).strip(QUOTES)


def plain_dashes(text: str) -> str:
    """Replace typographic dashes with hyphens."""
    return text.translate(_ONE_DASH)


def read_id(typed: str) -> str:
    """Normalise a full or partial effectlog id to its stored form. ``…`` marks an omitted part."""
    text = plain_dashes(_unwrapped(typed)).lower()
    whole = _NO_DASHES.fullmatch(text)
    return "-".join(whole.groups()) if whole else re.sub(r" ?(…|\.\.\.) ?", "…", text)


def marked_encoding(data: bytes) -> str | None:
    """Return the encoding indicated by the file's byte order mark, if it has one."""
    return next((name for mark, name in _BOMS.items() if data.startswith(mark)), None)


# --- JSON ---------------------------------------------------------------------------------------------------

_JSON_ADVICE = {
    "[\u201c\u201d\u201e]": "replace the curly quotes by straight ones",
    r"^'|[\[{,:] ?'": "JSON has double quotes, not single ones",
    r"^-?[\d.]+,[\d.,]+$": "write a number with a decimal point and without groups, as in 1234.50",
}


def read_json(typed: str, name: str, *, finite: bool, advice: str) -> Any:
    """Parse JSON text. Parsed numbers keep the digits as they were typed.

    Error messages start with ``name``, and syntax errors end with ``advice``. Raises ConfigurationError for
    invalid JSON, for duplicate keys and, if ``finite`` is set, for NaN and infinity.
    """

    def number(text: str) -> float:
        if finite and not math.isfinite(float(text)):
            raise ConfigurationError(
                f"{name} has {shown(text)}, which is not a finite number; give the number that you meant"
            )
        return written(text)

    def members(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        found = {}
        for key, value in pairs:
            if key in found:
                raise ConfigurationError(f"{name} names the key {shown(key)} twice; keep the right one")
            found[key] = value
        return found

    text = typed.strip(BLANKS)
    try:
        return json.loads(text, parse_float=number, parse_constant=number, object_pairs_hook=members)
    except ConfigurationError:
        raise
    except RecursionError:
        raise ConfigurationError(f"{name} is nested too deeply to be stored") from None
    except ValueError as error:
        causes = [cause for form, cause in _JSON_ADVICE.items() if re.search(form, text)]
        raise ConfigurationError("; ".join([f"{name} is not JSON ({error})", *causes]) + advice) from None


# --- Paths --------------------------------------------------------------------------------------------------

_VARIABLE = re.compile(r"\$\{.*?\}|\$\(.*?\)|\{\{.*?\}\}|(\$[A-Z_]|\B\$[a-z])\w*|%[A-Za-z_]{2}\w*%")
_STORE_FILES = ("*.db", "*.sqlite", "*.sqlite3", "*-owners")


def check_store_path(path: str) -> str | None:
    """Refuse to create a store at a path that looks like a mistake. Return a warning if the file exists.

    The ConfigurationError gives the cause and lists the stores in the same directory.
    """
    flaw = path_flaw(path)
    if flaw is None:
        return None
    beside = " and ".join(map(repr, _stores_beside(path)))
    named = re.sub(r"(?is)(password\s*=).*", r"\1…", path)  # The path may be a connection string.
    problem = f"the store's name {named!r} {flaw}"
    if lexists(path):
        other = f", and not {beside} beside it" if beside else ""
        return f"{problem}. A file with exactly that name exists, so it is used{other}"
    other = f" The same directory has {beside}." if beside else ""
    raise ConfigurationError(
        f"{problem}, and no file has exactly that name, so no store was made.{other} Correct the name where "
        "it is set; if the name is intended, create the empty file first"
    )


def open_file(path: str) -> BinaryIO:
    """Open a file to read its bytes. Raises ConfigurationError with the cause."""
    try:
        return Path(path).open("rb")
    except (OSError, ValueError) as error:
        cause = f"; its name {flaw}" if (flaw := path_flaw(path)) else ""
        raise ConfigurationError(
            f"{path} can't be read: {getattr(error, 'strerror', error)}{cause}"
        ) from error


def path_flaw(path: str) -> str | None:
    """Return why the path looks like a mistake, such as ``ends in a comment``, or None."""
    folder, name = os.path.split(path)
    text = name if isdir(folder) else path  # Assume that the name of an existing folder is intended.
    if stray := stray_character(text):
        return stray
    if re.search(r"[\r\n]|\\[rn]$", text):
        return "contains a line end"
    if text != text.strip(QUOTES):
        return "has quotes that no shell removed"
    if variable := _VARIABLE.search(text):
        return f"has the variable {variable[0]}, which nothing expanded"
    if text.startswith("~/"):
        return "begins with a ~ that no shell expanded"
    return "ends in a comment" if _COMMENT.search(text) else None


def _stores_beside(path: str) -> list[str]:
    """Find nearby stores by name only: opening and closing a store file would drop this process's locks."""
    meant = expanduser(expandvars(_unwrapped(path)))
    if meant != path and isfile(meant):
        return [meant]
    with suppress(OSError, ValueError):
        names = {
            str(one).removesuffix("-owners") for form in _STORE_FILES for one in Path(meant).parent.glob(form)
        }
        return sorted(filter(isfile, names - {str(Path(path))}))[:5]
    return []


# --- Durations and times ------------------------------------------------------------------------------------

_DURATIONS = "90s, 45min, 1h30m, 12h, 2 days, 2w or PT90S"
_TIMES = "2026-11-02, 2026-11-02T14:30Z, 2026-11-02T14:30+01:00 or '2026-11-02 14:30 UTC'"

_NUMBER = r"[0-9]+(?:\.[0-9]+)?"
_THOUSANDS = r"^[1-9]\d{0,2}\.\d00 ?[dDhH]"
_UNITS = {
    "weeks": "w|weeks?",
    "days": "d|days?",
    "hours": "h|hrs?|hours?",
    "minutes": "(?-i:m)|mins?|minutes?",  # Many programs read a capital M as months.
    "seconds": "s|secs?|seconds?",
}
_IN_WORDS = "".join(f"(?:(?P<{unit}>{_NUMBER}) ?(?:{words}) ?)?" for unit, words in _UNITS.items())
_IN_ISO = "P{}{}(?:T{}{}{})?".format(*(f"(?:(?P<{unit}>{_NUMBER}){unit[0]})?" for unit in _UNITS))

# Python's ISO parser accepts any character for the T, and reads any fraction as a fraction of a second.
_TIME = re.compile(
    r"""(?P<day> \d{4}-\d\d-\d\d | (19|20)\d{6} | \d{4}-?W\d\d(-?\d)? )
    ( [T_ ] (?P<clock> \d?\d:\d\d(:\d\d([.,]\d+)?)? | \d\d(\d\d(\d\d([.,]\d+)?)?)? )
      (?! (?<=[T_ ]\d\d) -\d\d $ )  # 14-15 is more likely a quarter past two than an offset.
      ( [ ]? (?P<offset> [+-]\d\d(:?[0-5]\d){0,2} ) $ )? )?
    ( [ ]? (?P<utc> Z|UTC|GMT ) )?""",
    re.VERBOSE | re.IGNORECASE | re.ASCII,
)
_CAUSES = {
    r"^[\d.]{9,}$(?<!\.\d{4})|^\d{9,}\.\d+$": "it looks like seconds or milliseconds since 1970",
    rf"^{_NUMBER}$": "the number has no unit",
    rf"^P?{_NUMBER} ?(M|(?i:mo|months?|y|years?))( ago)?$": "months and years differ in length, so give days",
    _THOUSANDS: "that point may mark decimals or thousands",
    r"^\d+,\d+ ?[a-z]": "a comma may mark decimals or thousands",
    r"^\d\d?[./-]\d\d?[./-]\d+": "countries order day and month differently",
    r"^\d{4}-\d\d-\d\d ?[+-]\d": "it has an offset but no time of day",
    r"[+-]\d\d?[.,]\d+$": "an offset needs a colon between hours and minutes",
    r"\d[Tt ]\d\d?(:\d\d)?[.,]\d|\d[Tt_ ]\d\d-\d\d$": "hours, minutes and seconds need colons between them",
    r"\d[Tt ](\d|\d{3}|\d{5})(?![\d:])": "hours and minutes need two digits each",
    r":\d\d ?[A-Z]{1,3}(?<!GM)T$": "the short name of a time zone is ambiguous, so give its offset",
}


def read_duration(typed: str) -> timedelta:
    """Parse numbers with units (largest unit first) or an ISO 8601 duration, or raise ConfigurationError."""
    found = _duration(visible(typed))
    if found is None:
        raise _refusal(typed, "is not a duration", _DURATIONS)
    return found


def minutes_or_months(typed: str) -> str | None:
    """Return a hint if an age like ``6m`` is under a day and may have been meant as months, or else None."""
    found = re.fullmatch(f"({_NUMBER}) ?m", visible(typed))
    if found is None or read_duration(typed) >= timedelta(days=1):
        return None
    text, number = found[0], found[1]
    return (
        f"{text} is {number} minutes, not months; write {number}min for minutes, or {float(number) * 31:g}d "
        "for months"
    )


def in_words(duration: timedelta) -> str:
    """Format a duration with its units spelled out, such as ``1 hour 30 minutes``."""
    minutes, seconds = divmod(duration.seconds, 60)
    parts = {"day": duration.days, "hour": minutes // 60, "minute": minutes % 60, "second": seconds}
    parts["millisecond"] = duration.microseconds // 1000
    return " ".join(counted(count, unit) for unit, count in parts.items() if count) or "0 seconds"


def age_in(typed: str) -> timedelta | None:
    """Parse a relative time such as ``2h`` or ``2h ago`` as a duration. Return None for other text."""
    return _duration(visible(typed).removesuffix(" ago"))


def read_moment(typed: str, now: datetime) -> tuple[datetime, str]:
    """Parse a time or an age, or raise ConfigurationError. Return the time and a note on how it was read."""
    text = visible(typed)
    with suppress(OverflowError):
        if (age := age_in(text)) is not None:
            return now - age, f"{in_words(age)} ago"
        if (time := iso_time(text)) is not None:
            if time.tzinfo is None:
                return time.replace(tzinfo=UTC), "a time without an offset is UTC"
            return time.astimezone(UTC), ""
    raise _refusal(typed, "is neither a duration nor a time", f"{_DURATIONS} (that long ago), or as {_TIMES}")


def read_time_with_offset(typed: str) -> datetime:
    """Parse a time with an explicit offset or UTC suffix, or raise ConfigurationError."""
    time = iso_time(visible(typed))
    if time is None or time.tzinfo is None:
        raise _refusal(typed, "is not a time with an offset", _TIMES.partition(" ")[2])
    return time


def _duration(text: str) -> timedelta | None:
    found = re.fullmatch(_IN_ISO if text.startswith(("P", "p")) else _IN_WORDS, text, re.IGNORECASE)
    if found and found.lastgroup and not re.search(_THOUSANDS, text):
        with suppress(OverflowError):
            return timedelta(**{unit: float(number) for unit, number in found.groupdict("0").items()})
    return None


def iso_time(text: str) -> datetime | None:
    if found := _TIME.fullmatch(text):
        clock = re.sub(r"^(?=\d:)", "0", found["clock"] or "00")
        offset = "Z" if found["utc"] else found["offset"] or ""
        with suppress(ValueError):
            return datetime.fromisoformat(f"{date.fromisoformat(found['day'])}T{clock}{offset}")
    return None


def _refusal(typed: str, problem: str, spellings: str) -> ConfigurationError:
    cause = next((f": {cause}" for form, cause in _CAUSES.items() if re.search(form, visible(typed))), "")
    return ConfigurationError(f"{shown(typed)} {problem}{cause}; write it as {spellings}")
