"""The stand-in that a replay returns for a result that could not be stored.

A caller that ignores it goes on. Any use reports to the attempt, which then sends nothing more and fails the
run, whatever the caller catches. Python can't report ``is`` and ``type()``. But ``is None`` is false, as it
was for the real value, because None can always be stored.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NoReturn

from effectlog._base.internals.callers import MatchesAnyShape, is_logger_or_debugger
from effectlog._base.internals.references import parts_of

_own = object.__getattribute__


class StandIn(MatchesAnyShape):
    """``report`` tells the attempt of a use, and returns the exception to raise."""

    __slots__ = ("report", "text")

    def __init__(self, of: str, report: Callable[[], BaseException]) -> None:
        object.__setattr__(self, "text", f"<unstored result of {of}>")
        object.__setattr__(self, "report", report)


def _used(stand_in: StandIn, *_: Any, **__: Any) -> NoReturn:
    error = _own(stand_in, "report")()
    raise error


def _used_unless_shown(plain: Callable[..., Any]) -> Callable[..., Any]:
    """Return a method that acts as ``plain`` does for a log, an error tracker or a debugger."""
    return lambda stand_in, *args: plain(stand_in, *args) if is_logger_or_debugger() else _used(stand_in)


_OPERATORS = "add sub mul matmul truediv floordiv mod divmod pow lshift rshift and xor or"
_OTHERS = """
    setattr delattr call len iter next reversed contains getitem setitem delitem enter exit aenter aexit aiter
    anext lt le gt ge neg pos abs invert int float complex index round trunc floor ceil bytes fspath
"""
_SHOWN: dict[str, Callable[..., Any]] = {
    "getattribute": _own,  # ``isinstance`` reads ``__class__``.
    **dict.fromkeys(("repr", "str", "format"), lambda stand_in, *_: _own(stand_in, "text")),
    "bool": lambda _: True,
    "eq": object.__eq__,
    "hash": object.__hash__,
}
for _name in (*_OPERATORS.split(), *(f"r{one}" for one in _OPERATORS.split()), *_OTHERS.split()):
    setattr(StandIn, f"__{_name}__", _used)
for _name, _plain in _SHOWN.items():
    setattr(StandIn, f"__{_name}__", _used_unless_shown(_plain))


def refuse_stand_ins(value: object) -> None:
    """Count it as a use if a value that is about to leave the body contains a stand-in."""
    for part in parts_of(value):
        if type(part) is StandIn:
            _used(part)
