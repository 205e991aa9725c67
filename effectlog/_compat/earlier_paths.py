"""Keeps the import paths of earlier builds working.

A private module moves without an entry here, unless an earlier build offered its path or stored it in the
name of a class. Type checkers don't see these paths, and so send their users to the public ones.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

_TASK = "effectlog._core.decorators.declare_task effectlog._core.decorators.task"
TODAY = {
    "effectlog.codec.jsoncodec": "effectlog.codec.json_codec",
    "effectlog.context": "effectlog._core.context",
    "effectlog.contract": "effectlog._base.contract",
    "effectlog.decorators": "effectlog._core.decorators",
    "effectlog.decorators.effect": "effectlog._core.decorators.effect",
    "effectlog.decorators.signal": "effectlog._core.decorators.waits",
    "effectlog.decorators.task": _TASK,
    "effectlog.decorators.waits": "effectlog._core.decorators.waits",
    "effectlog.destinations.answers": "effectlog.destinations.responses",
    "effectlog.destinations.messaging": "effectlog.destinations.catalogue",
    "effectlog.destinations.payments": "effectlog.destinations.catalogue",
    "effectlog.effects": "effectlog._core.decorators.effect",
    "effectlog.effects.transactional": "effectlog._core.effects.transactional",
    "effectlog.features": "effectlog._core.features",
    "effectlog.features.limits": "effectlog._core.features.limits",
    "effectlog.features.limits.rules": "effectlog.store.rules.rate_limits",
    "effectlog.keys": "effectlog._core.features.approvals.declared effectlog._core.keys",
    "effectlog.keys.seals": "effectlog._core.keys.identity",
    "effectlog.model": "effectlog._base.model",
    "effectlog.retry": "effectlog._base.retry",
    "effectlog.run": "effectlog._core.runs.run",
    "effectlog.runs": "effectlog._core.runs",
    "effectlog.runs.create": "effectlog._core.runs",
    "effectlog.runs.create.within": "effectlog._core.runs.within",
    "effectlog.runs.find": "effectlog._core.runs.find",
    "effectlog.runs.join": "effectlog._core.runs.run",
    "effectlog.runs.patience": "effectlog._core.runs.request_deadline",
    "effectlog.runs.records": "effectlog._core.runs.records",
    "effectlog.runs.run": "effectlog._core.runs.run",
    "effectlog.runs.within": "effectlog._core.runs.within",
    "effectlog.store.declarations": "effectlog.store.commands",
    "effectlog.store.outcomes": "effectlog.store.commands",
    "effectlog.store.rate_limits": "effectlog.store.commands",
    "effectlog.store.rules.working_set": "effectlog.store.rules.execute effectlog.store.working_set",
    "effectlog.tasks": _TASK,
    "effectlog.telemetry.settings": "effectlog._core.telemetry.settings",
    "effectlog.testing.conformance.check": "effectlog.testing.conformance",
    "effectlog.testing.conformance.report": "effectlog.testing.conformance",
    "effectlog.testing.crash_matrix": "effectlog.testing.crash_rounds",
    "effectlog.testing.destinations.behaviour": "effectlog.testing.destinations.server",
    "effectlog.testing.destinations.ledger": "effectlog.testing.destinations.server",
    "effectlog.version": "effectlog._base.version",
    "effectlog.within": "effectlog._core.runs.within",
    "effectlog.worker": "effectlog._core.worker.worker",
    "effectlog.worker.worker": "effectlog._core.worker.worker",
}
"""Maps each old import path to the modules that now define its names, separated by spaces."""
_ALL = {"effectlog.effects": ["effect"], "effectlog.worker": ["Worker"]}
"""What ``import *`` took from two old packages. Their modules of today have names such as ``logger`` too."""
_HOOKS = (
    "SILENT Counts Observer committed current_ids deciding leave_out_statements lost observe producing scrape "
    "serves taken_over trace_id_of traces unwatch watch"
)
_NAMES = {f"effectlog.telemetry.{name}": f"effectlog._core.telemetry:{name}" for name in _HOOKS.split()}
_NAMES["effectlog.telemetry.resolving"] = "effectlog._core.telemetry:deciding"
"""Maps each name that has left the ``__all__`` of a module of today to its place."""


def loaded(path: str) -> ModuleType | None:
    """Return the module that a stored name refers to, if this process has it. Never imports anything."""
    return sys.modules.get(path) or sys.modules.get(TODAY.get(path, path))


def keep_as_attributes(package: str) -> None:
    """Keep ``package.module`` working for a moved module or name, if a program imports only the package."""

    def find(name: str) -> Any:
        if place := _NAMES.get(f"{package}.{name}"):
            module, _, today = place.partition(":")
            return getattr(import_module(module), today)
        if f"{package}.{name}" not in TODAY:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return import_module(f"{package}.{name}")

    vars(sys.modules[package])["__getattr__"] = find


class EarlierModule(ModuleType):
    """A callable module: importing ``effectlog.testing.crash_matrix`` shadows the function of that name."""

    def __call__(self, *args: Any, **options: Any) -> Any:
        return vars(self)[self.__name__.rpartition(".")[2]](*args, **options)


class EarlierPaths:
    """An import hook for old paths.

    It is first in ``sys.meta_path``. An upgrade may leave a folder with only ``__pycache__`` at an old path,
    which Python would import as an empty package.
    """

    @classmethod
    def find_spec(cls, name: str, _path: object = None, _target: object = None) -> ModuleSpec | None:
        if name not in TODAY:
            return None
        # Mark the module as a package, because submodules of an old package have their own entries.
        return ModuleSpec(name, cls, origin=TODAY[name], is_package=True)  # type: ignore[arg-type]

    @staticmethod
    def create_module(spec: ModuleSpec) -> ModuleType:
        return EarlierModule(spec.name)

    @staticmethod
    def exec_module(module: ModuleType) -> None:
        """Copy the names. Then give importers today's module itself if possible, so that patches reach it."""
        path = module.__name__
        places = [import_module(place) for place in TODAY[path].split()]
        for place in places:
            vars(module).update({name: one for name, one in vars(place).items() if not name.startswith("__")})
        if path in _ALL:
            vars(module)["__all__"] = _ALL[path]
        if any(other.startswith(f"{path}.") for other in TODAY):
            keep_as_attributes(path)
        # Python would load a package's files a second time under its old path.
        elif len(places) == 1 and not hasattr(places[0], "__path__") and not path.endswith(".crash_matrix"):
            sys.modules[path] = places[0]
