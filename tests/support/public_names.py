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


def fixtures() -> list[str]:
    plugin = vars(import_module("effectlog.testing.plugin"))
    return sorted(name for name, value in plugin.items() if "Fixture" in type(value).__name__)
