"""Reads and selects the schema of django-tenants, which decides what a Django row's primary key names.

Django has a connection, and so a schema, per thread. Async code queries on the thread of ``off_loop``.
"""

# ruff: noqa: PLC0415, SLF001 - optional libraries; Django's documented _base_manager
from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import AsyncExitStack, ExitStack, suppress
from typing import Any

from effectlog.codec.orm_rows import off_loop
from effectlog.errors import ConfigurationError


def library() -> Any:
    """Return the helpers of django-tenants, or None if the process doesn't use it."""
    return sys.modules.get("django_tenants.utils")


def _connection() -> Any:
    return library().connections[library().get_tenant_database_alias()]


def active_schema() -> str | None:
    """Return this thread's schema, or None without django-tenants."""
    return getattr(_connection(), "schema_name", None) if library() else None


def is_tenant(schema: object) -> bool:
    return isinstance(schema, str) and bool(library()) and schema != library().get_public_schema_name()


def enter(stack: ExitStack, name: object) -> None:
    """Select a schema on this thread. That makes no query, so code that needs none never waits or fails."""
    if not isinstance(name, str) or active_schema() in (None, name):
        return
    if (connection := _connection()).connection is None:
        stack.callback(connection.close)  # The thread may end, or serve other code next.
    stack.enter_context(library().tenant_context(_lazy_tenant(name)))
    connection.execute_wrappers.append(wrapper := _refusing_if_dropped(name))
    stack.callback(connection.execute_wrappers.remove, wrapper)


async def enter_async(stack: AsyncExitStack, name: object) -> None:
    """Like ``enter``, for the queries of async code."""
    if name and library():
        from asgiref.sync import ThreadSensitiveContext

        if is_tenant(name):  # Unless it has a thread already, this code would share one with all tenants.
            await stack.enter_async_context(ThreadSensitiveContext())
        stack.push_async_callback(off_loop, (on_thread := ExitStack()).close)
        await off_loop(enter, on_thread, name)


def call_in(name: object, function: Callable[[], Any]) -> Any:
    with ExitStack() as stack:
        enter(stack, name)
        return function()


def _lazy_tenant(name: str) -> Any:
    """Return the value for ``connection.tenant``, which loads the tenant's row at its first use."""
    from django.utils.functional import SimpleLazyObject

    def load() -> Any:
        with suppress(LookupError):  # A project may have schemas, but no model for them.
            if row := library().get_tenant_model()._base_manager.filter(schema_name=name).first():
                return row
        return sys.modules["django_tenants.postgresql_backend.base"].FakeTenant(name)

    tenant = SimpleLazyObject(load)
    vars(tenant).update(schema_name=name, domain_url=None)  # The library's filter for logs reads both.
    return tenant


def _refusing_if_dropped(name: str) -> Callable[..., Any]:
    """Return a wrapper for statements. PostgreSQL would skip a missing schema, and use the public tables."""
    exists = is_checking = False

    def checked(execute: Any, sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
        nonlocal exists, is_checking
        if not (exists or is_checking) and (connection := context["connection"]).schema_name == name:
            is_checking = True  # The check's own statements come here too.
            try:
                exists = library().schema_exists(name, connection.alias)
            finally:
                is_checking = False
            if not exists:
                raise ConfigurationError(
                    f"the tenant's schema {name!r} doesn't exist, so a query was refused: it would have used "
                    "the public tables. If the run must go on, restore the schema, or make that query inside "
                    "schema_context(get_public_schema_name()). Then retry the run"
                )
        return execute(sql, params, many, context)

    return checked
