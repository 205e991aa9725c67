"""What the package offers to programs, and the modules from which they import it."""

from __future__ import annotations

import ast
import logging
from collections.abc import Mapping
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any, ParamSpec, TypeVar

ALL = ()
FOR_PROGRAMS: dict[str, tuple[str, ...]] = {
    # The record of names has each under the first path that offers it, and this path was the first.
    "effectlog.runs.create.within": ("BlockingWithin", "Within"),
    "effectlog": ALL,
    "effectlog.agents": ALL,
    "effectlog.agents.langchain": ALL,
    "effectlog.agents.pydantic_ai": ALL,
    "effectlog.blocking": ALL,
    "effectlog.clients.failures": ALL,
    "effectlog.clients.httpx": ALL,
    "effectlog.clients.httpx2": ALL,
    "effectlog.clients.requests": ALL,
    "effectlog.clients.smtp": ALL,
    "effectlog.clients.stripe": ALL,
    "effectlog.codec": ("Codec", "JsonCodec", "StoredValue", "register"),
    "effectlog.destinations": ALL,
    "effectlog.django": ALL,
    "effectlog.django.testing": ("run_tasks", "temporary_log"),
    "effectlog.store.postgres": ALL,
    "effectlog.store.sqlite": ALL,
    "effectlog.telemetry": ("configure",),
    "effectlog.testing": ALL,
    "effectlog.testing.conformance": ALL,
    "effectlog.testing.destinations": ALL,
    "effectlog.ui": ALL,
    "effectlog.web": ALL,
    # What ``log.sync`` returns: programs name them in annotations.
    "effectlog.log": ("SyncLog",),
    "effectlog.sync": ("SyncRun", "SyncWithin", "SyncWorker"),
}
"""The modules that users' pages name, with the names in them that are for users."""
FOR_STORES: dict[str, tuple[str, ...]] = {
    "effectlog.clock": ("Clock", "SystemClock"),
    "effectlog.errors": ("StoreTrouble",),
    "effectlog.store.commands": ALL,
    "effectlog.store.protocol": ALL,
    "effectlog.store.rows": ALL,
    "effectlog.store.rules.claims": (
        "BusyKey",
        "CountRunning",
        "FindDue",
        "FindDueKeyed",
        "Question",
        "Row",
        "candidates",
    ),
    "effectlog.store.rules.execute": ("execute", "needs"),
    "effectlog.store.rules.key_turns": ("FindFree", "FindOfKeys", "WalkKeys", "candidates"),
    "effectlog.store.rules.rate_limits": ("dealt_at", "put_last_places"),
    "effectlog.store.rules.runs": ("claim",),
    "effectlog.store.sqlite.liveness": ("NoLiveness",),
    "effectlog.store.working_set": ("KeyRow", "WorkingSet", "mark_id"),
}
"""What docs/contributing/store.md names for stores of one's own, and what its example imports.

How it works is tried with the example of a released build.
"""


def offered(modules: Mapping[str, tuple[str, ...]]) -> dict[str, dict[str, Any]]:
    """Module: name: value, of this build."""
    return {
        path: {name: getattr(import_module(path), name) for name in names or public(import_module(path))}
        for path, names in modules.items()
    }


def public(module: ModuleType) -> list[str]:
    """Names that the module exports, and those that are written in it."""
    return sorted({*getattr(module, "__all__", ()), *vars(module).get("_LATER", ()), *written(module)})


def written(module: ModuleType) -> set[str]:
    """Names without an underscore that are defined in the module, and not imported into it."""
    found = set()
    for node in ast.parse(Path(module.__file__ or "").read_text(encoding="utf-8")).body:
        match node:
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                found.add(node.name)
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
                found.add(name)
    private = (TypeVar, ParamSpec, logging.Logger)
    return {n for n in found if not n.startswith("_") and not isinstance(getattr(module, n, None), private)}


def import_paths() -> dict[str, list[str]]:
    """The modules that this build offers, with their names. Where a name is defined is no promise."""
    return {path: sorted(names) for path, names in offered(FOR_PROGRAMS | FOR_STORES).items()}
