"""Test tools for ``TestCase`` and pytest. The fixture ``django_effect_log`` enters ``temporary_log``."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from tempfile import TemporaryDirectory
from typing import Any

from django.db import connection, connections

from effectlog import EffectLog
from effectlog._core.context import hooks
from effectlog.django._idle import wait_until_idle
from effectlog.django.project import get_log, setting, test_logs
from effectlog.log import PreparedCall


@contextmanager
def temporary_log(store: Any = None) -> Iterator[EffectLog]:
    """Replace the project's log with a new one for the duration of a ``with`` block.

    The log's attempts share this thread's database transactions.
    """
    with TemporaryDirectory() as folder, ExitStack() as stack:
        test_logs.append(log := EffectLog(store or f"{folder}/runs.db", **setting("OPTIONS", {})))
        stack.callback(test_logs.remove, log)
        stack.enter_context(lending(connections.all()))
        yield stack.enter_context(log)


@contextmanager
def lending(lent: Any, result: Any = None) -> Iterator[Any]:
    """Let the threads of all attempts use these connections. Yields ``result``."""
    hooks.around_thread.append(lend := partial(_lend, lent))
    try:
        yield result
    finally:
        hooks.around_thread.remove(lend)


def _lend(lent: Any) -> ExitStack:
    stack = ExitStack()
    for one in lent:
        stack.callback(connections.__setitem__, one.alias, connections[one.alias])
        stack.callback(one.dec_thread_sharing)
        one.inc_thread_sharing()
        connections[one.alias] = one
    return stack


def run_tasks(timeout: float = 60) -> None:
    """Execute due runs, with retries and children, as if the test had committed. Raises TimeoutError."""
    log = get_log().sync

    def commit() -> bool:  # These calls have run keys, so repeating them is harmless.
        calls: list[Any] = [entry[1] for entry in connection.run_on_commit]
        return (
            sum(call().created for call in calls if isinstance(call, PreparedCall) and call.log.sync is log)
            > 0
        )

    commit()  # Before the first claim, so that priorities and turns decide the order.
    with log.worker(concurrency=1):
        wait_until_idle(log.list_runs, get_log().run_service.engine.store.clock, timeout, refill=commit)
