"""Keeps the digits of a typed number, until the codec knows whether it becomes a float or a Decimal."""


class Written(float):
    """A float that keeps its source text, for numbers such as ``19.90`` whose digits a float would lose."""

    text: str


def written(text: str) -> float:
    """Parse a JSON number into a float that keeps its original digits."""
    if repr(float(text)) == text:
        return float(text)
    number = Written(text)
    number.text = text
    return number
