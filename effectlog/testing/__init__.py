"""Tools for testing your own tasks, effects and stores.

pytest finds these fixtures as soon as effectlog is installed::

    effect_log             an open log in a new file
    effectlog_store        a new file in place of your application's store
    django_effect_log      a new log in place of a Django project's
    movable_clock          a clock for effect_log that only the test advances
    counting_destination   starts HTTP servers that count requests and effects
    crash_matrix           crashes a task at each journal record and reports

For example::

    def test_pay(effect_log, crash_matrix):
        effect_log.sync.run(pay, "A-42")
        crash_matrix(pay, "A-42").raise_if_unsafe()

Without pytest, import ``crash_matrix``, ``CountingDestination`` and
``MovableClock`` from here. ``check_store`` tests a store of your own.
docs/guides/testing.md in the repository has complete examples.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from effectlog.testing.clock import MovableClock
    from effectlog.testing.conformance import check_store
    from effectlog.testing.crash_report import CrashReport, CrashResult, EffectCount
    from effectlog.testing.crash_rounds import crash_matrix, run_matrix
    from effectlog.testing.destinations import CountingDestination

# These names are imported lazily, because pytest imports this package in every project that has effectlog
# installed. Product code never imports this package.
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


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
