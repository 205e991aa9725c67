"""Parses durations and times typed by people, and dates in exported files."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta

from effectlog.errors import ConfigurationError
from effectlog.inputs.text import visible
from effectlog.printable import counted, shown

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
        if (time := _time(text)) is not None:
            if time.tzinfo is None:
                return time.replace(tzinfo=UTC), "a time without an offset is UTC"
            return time.astimezone(UTC), ""
    raise _refusal(typed, "is neither a duration nor a time", f"{_DURATIONS} (that long ago), or as {_TIMES}")


def read_time_with_offset(typed: str) -> datetime:
    """Parse a time with an explicit offset or UTC suffix, or raise ConfigurationError."""
    time = _time(visible(typed))
    if time is None or time.tzinfo is None:
        raise _refusal(typed, "is not a time with an offset", _TIMES.partition(" ")[2])
    return time


def _duration(text: str) -> timedelta | None:
    found = re.fullmatch(_IN_ISO if text.startswith(("P", "p")) else _IN_WORDS, text, re.IGNORECASE)
    if found and found.lastgroup and not re.search(_THOUSANDS, text):
        with suppress(OverflowError):
            return timedelta(**{unit: float(number) for unit, number in found.groupdict("0").items()})
    return None


def _time(text: str) -> datetime | None:
    if found := _TIME.fullmatch(text):
        clock = re.sub(r"^(?=\d:)", "0", found["clock"] or "00")
        offset = "Z" if found["utc"] else found["offset"] or ""
        with suppress(ValueError):
            return datetime.fromisoformat(f"{date.fromisoformat(found['day'])}T{clock}{offset}")
    return None


def _refusal(typed: str, problem: str, spellings: str) -> ConfigurationError:
    cause = next((f": {cause}" for form, cause in _CAUSES.items() if re.search(form, visible(typed))), "")
    return ConfigurationError(f"{shown(typed)} {problem}{cause}; write it as {spellings}")


# --- dates in exports --------------------------------------------------------------------------

DATE_ORDERS = ("dmy", "mdy", "ymd")
_MONTHS = (
    "jan|jän|ene|gen",
    "feb|f[eé]v",
    "m[aä]r|mr[zt]|maa",
    "a[pvb]r",
    "ma[yig]|mei",
    "jun|juin|giu",
    "jul|juil|lug",
    "aug|ao[uû]|ago",
    "se[pt]",
    "o[cktu]t",
    "nov",
    "d[eéi][cz]",
)
"""Prefixes of the month names in English, German, French, Spanish, Italian, Portuguese and Dutch."""
_DATE = re.compile(
    r"""(?: [^\W\d]+ \.?,?[ ] )??
    (?P<date> ([0-9]{1,4}|[^\W\d]+) (?:st|nd|rd|th)? [-./, ]+ (?:de[ ])?
              ([0-9]{1,2}|[^\W\d]+) (?:st|nd|rd|th)? [-./, ]+ (?:de[ ])? ([0-9]{1,4}) )
    (?: (?:T|,?[ ]) (?P<clock> [0-9]{1,2}[:.][0-9]{2}.* ) )?""",
    re.VERBOSE,
)
_RARE_DATES = {
    r"^(\d\d)([A-Za-z]{3})(\d{2,4})$": r"\1 \2 \3",  # 02NOV2026
    r"^(20\d{6})(\d{6})$": r"\1T\2",  # 20261102101200
    r"^(\w{3} \w{3} +\d+) (\d+:.+) (\d{4})$": r"\1 \3 \2",  # Mon Nov 02 10:12:00 UTC 2026
}


def dates(cell: str) -> dict[str, date]:
    """Return the cell's date for each order of day, month and year that can parse it.

    A cell with a time of day gives a datetime. An unambiguous date has the same value for every order.
    """
    for form, usual in _RARE_DATES.items():
        cell = re.sub(form, usual, cell)
    if (time := _time(cell)) is not None:
        return dict.fromkeys(DATE_ORDERS, time if len(cell) > len("2026-11-02") else time.date())
    found = _DATE.fullmatch(cell)
    if found is None:
        return {}
    parts = found.group(2, 3, 4)
    each = {order: _with_clock(day, found["clock"]) for order in DATE_ORDERS if (day := _date(parts, order))}
    ambiguous = re.fullmatch(r"\d\d?[-/ ]\d+[-/ ]\d+", found["date"])
    return each if ambiguous or not each else dict.fromkeys(DATE_ORDERS, next(iter(each.values())))


def _date(parts: tuple[str, ...], order: str) -> date | None:
    year, month, day = (parts[order.index(letter)] for letter in "ymd")
    named = (number for number, name in enumerate(_MONTHS, 1) if re.match(name, month, re.IGNORECASE))
    with suppress(ValueError, KeyError):
        return date({2: 2000, 4: 0}[len(year)] + int(year), next(named, 0) or int(month), int(day))
    return None


def _with_clock(day: date, clock: str | None) -> date:
    if clock and (half := re.fullmatch(r"(\d+)(\S+?) ?([ap])m(.*)", clock, re.IGNORECASE)):
        clock = f"{int(half[1]) % 12 + 12 * (half[3] in 'pP')}{half[2]}{half[4]}"
    return (_time(f"{day}T{clock}") if clock else None) or day
