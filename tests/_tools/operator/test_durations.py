"""Danger: an operator reads 1.29 min as 1 min 29 s."""

import pytest

from effectlog._tools.operator.words import duration


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0, "0 ms"),
        (0.00125, "1.25 ms"),
        (0.9999, "1 s"),
        (12.34, "12.3 s"),
        (59.99, "1 min"),
        (77.4, "1 min 17 s"),
        (3599.9, "1 h"),
        (5400, "1 h 30 min"),
        (86399, "23 h 59 min"),
        (400.5 * 86400, "400 d 12 h"),
    ],
)
def test_only_seconds_have_fractions(seconds: float, text: str) -> None:
    assert duration(seconds) == text
