"""The project's settings, its log, and enqueueing with its transactions."""

import sys
from typing import Any

import django
from django.conf import settings
from django.db import connection, transaction

from effectlog import ConfigurationError, EffectLog, Task, current_log
from effectlog._base.internals.callers import users_code
from effectlog._core.context import attempt_or_none
from effectlog.django.address import default_database
from effectlog.log import PreparedCall, opened_for_good

_KEYS = (
    "STORE",
    "OPTIONS",
    "AUTHORIZE",
    "EXTRA_ACTIONS",
    "EMAIL_BACKEND",
    "EMAIL_IN_DOUBT",
    "EMAIL_PAUSE_AFTER",
    "EMAIL_RETENTION",
    "CARRY_LOCALE",
)
logs: dict[bool, EffectLog] = {}
"""The project's log, and under True the log of its tests."""
kept: dict[object, set[str]] = {}
"""Each class or fixture that may refer to the tests' log, and the runs of its set-up. None is a module."""
test_logs: list[EffectLog] = []


def setting(name: str, default: Any = None) -> Any:
    given = getattr(settings, "EFFECTLOG", {})
    if unknown := given.keys() - _KEYS:
        raise ConfigurationError(f"settings.EFFECTLOG has no key {min(unknown)!r}; use {', '.join(_KEYS)}")
    return given.get(name, default)


def mailers() -> dict[str, Any]:
    """Return the setting ``MAILERS``, if Django uses it."""
    return getattr(settings, "MAILERS", {}) if django.VERSION >= (6, 1) else {}


def under_test() -> bool:
    state = getattr(sys.modules.get("django.test.utils"), "_TestState", None)  # Django has no public flag.
    return bool(test_logs) or hasattr(state, "saved_data")


def configured_log() -> EffectLog:
    if test_logs:
        return test_logs[-1]
    if (testing := under_test()) not in logs:
        store = ":memory:" if testing else setting("STORE") or default_database(connection.settings_dict)
        logs.setdefault(testing, EffectLog(store, **setting("OPTIONS", {})))
    return logs[testing]


def get_log() -> EffectLog:
    """Return the project's open log. The first call in a process blocks, and may raise StoreError."""
    if under_test() and users_code().co_name == "<module>":  # A test's first request imports the views.
        kept.setdefault(None, set())
    return current_log() if attempt_or_none() else opened_for_good(configured_log())


def enqueue[**P](task: Task[P, Any, Any], /, *args: P.args, **kwargs: P.kwargs) -> str:
    """Enqueue a run, and return its run key. Raises what ``EffectLog.enqueue`` raises.

    The run is durable on return, or inside ``atomic()`` once that has committed. A rollback discards it.
    """
    call = PreparedCall(get_log(), task, args, kwargs, transaction.on_commit)
    # An attempt that shares a test's connection has no transaction of its own.
    is_lent = attempt_or_none() and any(
        getattr(one, "_from_testcase", False) for one in connection.atomic_blocks[-1:]
    )
    if is_lent or connection.connection is None or (connection.autocommit and not connection.in_atomic_block):
        call()
    elif setting("STORE") or under_test():
        transaction.on_commit(call)
    else:
        call.within(connection)
    return call.key
