"""Keeps the import paths of earlier builds working.

When you move a module, add an entry to ``TODAY`` and a stub for type checkers to ``earlier_stubs``. If
another module now occupies the old path, that module must re-export the moved names.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

TODAY = {
    "effectlog.codec.jsoncodec": "effectlog.codec.json_codec",
    "effectlog.decorators.signal": "effectlog.decorators.waits",
    "effectlog.destinations.answers": "effectlog.destinations.responses",
    "effectlog.destinations.messaging": "effectlog.destinations.catalogue",
    "effectlog.destinations.payments": "effectlog.destinations.catalogue",
    "effectlog.features.limits.rules": "effectlog.store.rules.rate_limits",
    "effectlog.keys.seals": "effectlog.keys.identity",
    "effectlog.run": "effectlog.runs.run",
    "effectlog.runs.create": "effectlog.runs",
    "effectlog.runs.create.within": "effectlog.runs.within",
    "effectlog.runs.join": "effectlog.runs.run",
    "effectlog.store.declarations": "effectlog.store.commands",
    "effectlog.store.outcomes": "effectlog.store.commands",
    "effectlog.store.rate_limits": "effectlog.store.commands",
    "effectlog.store.rules.working_set": "effectlog.store.rules.execute effectlog.store.working_set",
    "effectlog.tasks": "effectlog.decorators.task",
    "effectlog.testing.conformance.check": "effectlog.testing.conformance",
    "effectlog.testing.conformance.report": "effectlog.testing.conformance",
    "effectlog.testing.crash_matrix": "effectlog.testing.crash_rounds",
    "effectlog.testing.destinations.behaviour": "effectlog.testing.destinations.server",
    "effectlog.testing.destinations.ledger": "effectlog.testing.destinations.server",
    "effectlog.within": "effectlog.runs.within",
}
"""Maps each old import path to the modules that now define its names, separated by spaces."""


def keep_as_attributes(package: str) -> None:
    """Keep ``package.module`` working for a moved module, in programs that import only the package."""

    def find(name: str) -> ModuleType:
        if f"{package}.{name}" not in TODAY:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return import_module(f"{package}.{name}")

    vars(sys.modules[package])["__getattr__"] = find


class EarlierModule(ModuleType):
    """A callable module: importing ``effectlog.testing.crash_matrix`` shadows the function of that name."""

    def __call__(self, *args: Any, **options: Any) -> Any:
        return vars(self)[self.__name__.rpartition(".")[2]](*args, **options)


class EarlierPaths:
    """An import hook for old paths. It is last in ``sys.meta_path``, so real files take precedence."""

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
        for place in TODAY[module.__name__].split():
            names = vars(import_module(place)).items()
            vars(module).update({name: value for name, value in names if not name.startswith("__")})
