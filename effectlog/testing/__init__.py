"""Tools for testing your own tasks, stores and effects.

Product code never imports this package. Its names are imported lazily, because pytest imports the package in
every project that has effectlog installed.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from effectlog.testing.clock import MovableClock
    from effectlog.testing.conformance import check_store
    from effectlog.testing.crash_report import CrashReport, CrashResult, EffectCount
    from effectlog.testing.crash_rounds import crash_matrix, run_matrix
    from effectlog.testing.destinations import CountingDestination

_LATER = {
    "CountingDestination": "destinations",
    "CrashReport": "crash_report",
    "CrashResult": "crash_report",
    "EffectCount": "crash_report",
    "MovableClock": "clock",
    "check_store": "conformance",
    "crash_matrix": "crash_rounds",
    "run_matrix": "crash_rounds",
}

__all__ = [
    "CountingDestination",
    "CrashReport",
    "CrashResult",
    "EffectCount",
    "MovableClock",
    "check_store",
    "crash_matrix",
    "run_matrix",
]


def __getattr__(name: str) -> Any:
    if name not in _LATER:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = globals()[name] = getattr(import_module(f"{__name__}.{_LATER[name]}"), name)
    return value
