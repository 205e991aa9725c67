"""Group errors whose messages differ only in numbers and ids."""

from __future__ import annotations

import re

_WORD_WITH_DIGIT = re.compile(r"(?<![\w.-])[\w.-]*?\d[\w.-]*")
_LONGEST = 2000
"""Number of leading characters of an error message that are compared."""


def longest_word(folded_message: str) -> str:
    """Return the longest word without a ``#`` placeholder, for use as a search term; empty if none."""
    return max((word for word in folded_message.split() if "#" not in word), key=len, default="")


def folded(message: str) -> str:
    """Replace each word that contains a digit, such as an order id, amount or address, with ``#``."""
    return " ".join(_WORD_WITH_DIGIT.sub("#", message[:_LONGEST]).split())
