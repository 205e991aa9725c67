"""Asserts that nothing warns. An error filter can't, because effectlog's ``warn`` then logs its warning."""

import warnings
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def no_warning() -> Iterator[None]:
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield
    assert not caught, [str(one.message) for one in caught]
