"""Imports each app's ``tasks`` module, and gives each attempt its own database connections."""

from collections.abc import Iterator
from contextlib import contextmanager

from asgiref.sync import SyncToAsync, ThreadSensitiveContext
from django.apps import AppConfig
from django.db import connections
from django.db.backends.signals import connection_created
from django.utils.module_loading import autodiscover_modules

from effectlog._core.context import hooked_thread, hooks
from effectlog.django.project import get_log, open_before_locking


class EffectlogConfig(AppConfig):
    name, label = "effectlog.django", "effectlog"

    def ready(self) -> None:
        if hooks.default_log is None:  # Django's tests may call this again.
            hooks.default_log = get_log
            hooks.around_thread.append(_close_new_connections)
            hooks.around_async_attempt.append(_own_orm_thread)
        connection_created.connect(open_before_locking)
        autodiscover_modules("tasks")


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
    with hooked_thread() as thread:
        SyncToAsync.context_to_thread_executor[context := ThreadSensitiveContext()] = thread
        SyncToAsync.thread_sensitive_context.set(context)  # Even if the attempt inherits a request's.
        yield
