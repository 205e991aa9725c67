"""Imports each app's ``tasks`` module, and gives each attempt its database connections and its locale."""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

from asgiref.sync import AsyncToSync, SyncToAsync, ThreadSensitiveContext
from django.apps import AppConfig
from django.db import connections
from django.db.backends.signals import connection_created
from django.utils.module_loading import autodiscover_modules

from effectlog._core.context import hooked_thread, hooks
from effectlog._core.runs.callers_thread import blocked
from effectlog.django import locale
from effectlog.django.project import get_log, open_before_locking, test_logs, under_test
from effectlog.django.testing import lending


class EffectlogConfig(AppConfig):
    name, label = "effectlog.django", "effectlog"

    def ready(self) -> None:
        if hooks.default_log is None:  # Django's tests may call this again.
            hooks.default_log = get_log
            hooks.around_thread.append(_close_new_connections)
            hooks.around_async_attempt.append(_own_orm_thread)
            hooks.read_locale, hooks.enter_locale = locale.read, locale.entered
            hooks.around_plain_call = _around_plain_call
        connection_created.connect(open_before_locking)
        autodiscover_modules("tasks")


def _around_plain_call(function: Any) -> AbstractContextManager[object]:
    locale.warn_if_lost(function)
    in_test = under_test() and threading.current_thread() is threading.main_thread()
    return lending(connections.all()) if in_test and not test_logs else nullcontext()


@contextmanager
def _close_new_connections() -> Iterator[None]:
    earlier = [one for one in connections.all(initialized_only=True) if one.connection is not None]
    try:
        yield
    finally:
        for one in set(connections.all(initialized_only=True)).difference(earlier):
            one.close()


@contextmanager
def _own_orm_thread() -> Iterator[None]:
    """Give ``sync_to_async`` one thread per attempt, as Django does per request."""
    loop = asyncio.get_running_loop()
    if any(task and task.get_loop() is loop for task in list(blocked)):
        locale.unshare_locals()
        AsyncToSync.executors.current = None  # asgiref would choose the thread that waits in ``log.sync``.
    with hooked_thread() as thread:
        SyncToAsync.context_to_thread_executor[context := ThreadSensitiveContext()] = thread
        SyncToAsync.thread_sensitive_context.set(context)  # Even if the attempt inherits a request's.
        yield
