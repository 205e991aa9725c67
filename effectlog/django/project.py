"""The project's settings, its log, and enqueueing with its transactions."""

import sys
from functools import partial
from typing import Any
from urllib.parse import quote, urlencode

from django.conf import settings
from django.db import connection, transaction

from effectlog import ConfigurationError, EffectLog, Task, current_log
from effectlog._core.context import attempt_or_none
from effectlog.log import P, keyed_call, opened_for_good

_KEYS = ("STORE", "OPTIONS", "AUTHORIZE", "EMAIL_BACKEND", "EMAIL_IN_DOUBT")
_logs: dict[bool, EffectLog] = {}
test_logs: list[EffectLog] = []


def setting(name: str, default: Any = None) -> Any:
    given = getattr(settings, "EFFECTLOG", {})
    if unknown := given.keys() - _KEYS:
        raise ConfigurationError(f"settings.EFFECTLOG has no key {min(unknown)!r}; use {', '.join(_KEYS)}")
    return given.get(name, default)


def under_test() -> bool:
    state = getattr(sys.modules.get("django.test.utils"), "_TestState", None)  # Django has no public flag.
    return bool(test_logs) or hasattr(state, "saved_data")


def configured_log() -> EffectLog:
    if (testing := under_test()) not in _logs:
        store = ":memory:" if testing else setting("STORE") or _default_database(connection.settings_dict)
        _logs.setdefault(testing, EffectLog(store, **setting("OPTIONS", {})))
    return test_logs[-1] if test_logs else _logs[testing]


def _default_database(given: dict[str, Any]) -> Any:
    if connection.vendor == "sqlite":
        return given["NAME"]
    if connection.vendor != "postgresql":
        raise ConfigurationError(f"effectlog can't store runs in {connection.vendor}; set EFFECTLOG['STORE']")
    user, host, name = (quote(given[key] or "", safe="") for key in ("USER", "HOST", "NAME"))
    query = {k: v for k, v in given["OPTIONS"].items() if k.startswith(("ssl", "service", "passfile"))}
    query |= {key.lower(): given[key] for key in ("PASSWORD", "PORT") if given[key]}
    address = host and f"{host}:{given['PORT']}".rstrip(":")
    return f"postgresql://{user}@{address}/{name}?{urlencode(query, quote_via=quote)}"


def get_log() -> EffectLog:
    """Return the project's open log. The first call in a process blocks, and may raise StoreError."""
    return current_log() if attempt_or_none() else opened_for_good(configured_log())


def open_before_locking(connection: Any, **_: Any) -> None:
    """Open a log that shares SQLite's file now, because ``atomic()`` may hold the write lock at first use."""
    if (connection.alias, connection.vendor) == ("default", "sqlite") and not setting("STORE"):
        get_log()


def enqueue(task: Task[P, Any, Any], /, *args: P.args, **kwargs: P.kwargs) -> str:
    """Enqueue a run, and return its idempotency key. Raises what ``EffectLog.enqueue`` raises.

    The run is durable on return, or inside ``atomic()`` once that has committed. A rollback discards it.
    """
    keyed, key = keyed_call(log := get_log(), task, args, kwargs, transaction.on_commit)
    if connection.connection is None or (connection.autocommit and not connection.in_atomic_block):
        log.sync.enqueue(keyed, *args, **kwargs)
    elif setting("STORE") or under_test():
        transaction.on_commit(partial(log.sync.enqueue, keyed, *args, **kwargs))
    else:
        log.sync.within(connection).enqueue(keyed, *args, **kwargs)
    return key
