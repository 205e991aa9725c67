"""Cleans up ids, keys and names copied from tickets, spreadsheets and Windows files."""

from __future__ import annotations

import codecs
import re
import unicodedata

_NO_BREAK = "\u00a0\u2007\u2009\u202f"
_INVISIBLE = "\u00ad\u200b\u200e\u200f\u202a\u202b\u202c\u202d\u202e\u2060\u2066\u2067\u2068\u2069\ufeff"
_WIDE = "\u2000\u2001\u2002\u2003\u2004\u2005\u2006\u2008\u200a\u2028\u2029\u205f\u3000"
BLANKS = f" \t\n\v\f\r\x1a\x85\u200c\u200d{_NO_BREAK}{_INVISIBLE}{_WIDE}"
"""Characters that are invisible at the start or end of a string."""
DASHES = "-\u2010\u2011\u2012\u2013\u2014\u2015\u2212"
QUOTES = "\"'`\u2018\u2019\u201c\u201d\u201e"
COMMENT = re.compile(r"\s#(?!\d).*")

_VISIBLE = str.maketrans(_NO_BREAK, " " * len(_NO_BREAK), _INVISIBLE)
_ONE_DASH = str.maketrans(DASHES, "-" * len(DASHES))
_NO_DASHES = re.compile(r"([0-9a-f]{8})([0-9a-f]{4})([0-9a-f]{4})([0-9a-f]{4})([0-9a-f]{12})")
_NAMES = {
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
            name = _NAMES.get(char) or f"the character {unicodedata.name(char, 'control').lower()}"
            return f"{place} {name} (U+{ord(char):04X})"
    return None


def unwrapped(text: str) -> str:
    """Return the visible text without any quotes or trailing comment left over from an env file."""
    return visible(COMMENT.sub("", text)).strip(QUOTES)


def plain_dashes(text: str) -> str:
    """Replace typographic dashes with hyphens."""
    return text.translate(_ONE_DASH)


def read_id(typed: str) -> str:
    """Normalise a full or partial effectlog id to its stored form. ``…`` marks an omitted part."""
    text = plain_dashes(unwrapped(typed)).lower()
    whole = _NO_DASHES.fullmatch(text)
    return "-".join(whole.groups()) if whole else re.sub(r" ?(…|\.\.\.) ?", "…", text)


def marked_encoding(data: bytes) -> str | None:
    """Return the encoding indicated by the file's byte order mark, if it has one."""
    return next((name for mark, name in _BOMS.items() if data.startswith(mark)), None)
