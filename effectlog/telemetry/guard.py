"""Keeps telemetry errors, such as a failing span processor, out of runs and logs them once."""

from __future__ import annotations

import functools
import logging
from typing import TYPE_CHECKING, ParamSpec, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable

P = ParamSpec("P")
R = TypeVar("R")
D = TypeVar("D")

logger = logging.getLogger("effectlog")
_logged: set[tuple[str, type[Exception]]] = set()


def harmless(instead: D) -> Callable[[Callable[P, R]], Callable[P, R | D]]:
    """Decorate a function to return ``instead`` if it raises. Each error type is logged once."""

    def decorate(function: Callable[P, R]) -> Callable[P, R | D]:
        @functools.wraps(function)
        def guarded(*args: P.args, **kwargs: P.kwargs) -> R | D:
            try:
                return function(*args, **kwargs)
            except Exception as error:
                _log_once(function.__qualname__, error)
                return instead

        return guarded

    return decorate


def _log_once(where: str, error: Exception) -> None:
    about = (where, type(error))
    if about in _logged:
        return
    _logged.add(about)
    logger.warning(
        "effectlog: telemetry failed in %s; no run is affected, and this error is logged only once: %s: %s",
        where,
        type(error).__qualname__,
        error,
        exc_info=error,
    )
