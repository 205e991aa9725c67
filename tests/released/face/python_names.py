"""What Python programs can call, read, catch and derive from: signatures, values, base classes."""

from __future__ import annotations

import dataclasses
import enum
import inspect
import re
import sys
from collections.abc import Iterable
from datetime import timedelta
from typing import Any, get_overloads

from effectlog import Destination

from .offered import FOR_PROGRAMS, FOR_STORES, offered

OPERATORS = {"__aenter__", "__await__", "__call__", "__enter__", "__iter__", "__len__"}
RETURNED = {
    "AttemptRecord",
    "BlockingSignal",
    "BlockingWithin",
    "CrashReport",
    "CrashResult",
    "CurrentAttempt",
    "DoubtChoice",
    "DoubtRecord",
    "EffectCount",
    "EffectRecord",
    "EffectSeen",
    "ErrorInfo",
    "Failure",
    "LimitRecord",
    "MarkRecord",
    "QuestionRecord",
    "Report",
    "RequestSeen",
    "Run",
    "RunRecord",
    "RunSummary",
    "ScheduleRecord",
    "Signal",
    "SyncLog",
    "SyncRun",
    "SyncWithin",
    "SyncWorker",
    "Task",
    "Waiting",
    "Within",
    "Worker",
}
"""Classes whose objects programs are given: how one is made is no promise."""
MADE = {"PostgresStore", "SqliteStore"}
"""Classes whose objects programs make and hand over: what they can do is no promise."""
INSIDE = {
    "abandon",
    "apply",
    "inherited",
    "on_move",
    "options",
    "read",
    "run_service",
    "spec",
    "with_call_options",
}
"""Members without an underscore that only the package itself uses."""


def python_names() -> dict[str, Any]:
    """Each thing that is offered, once, under the first module that has it."""
    names = [
        (path, name, value)
        for path, found in offered(FOR_PROGRAMS | FOR_STORES).items()
        for name, value in found.items()
        if path in FOR_PROGRAMS or getattr(value, "_is_protocol", False)
    ]
    first = {(name, id(value)): path for path, name, value in reversed(names)}
    classes = {value for _, _, value in names if inspect.isclass(value)}
    return {
        f"{path}.{name}": described(value, classes)
        for path, name, value in names
        if first[name, id(value)] == path
    }


def described(value: Any, offered_classes: set[type]) -> Any:
    if inspect.isroutine(value):
        return call_of(value)
    if isinstance(value, Destination):
        return f"{value.name}, key in {value.key_in} {value.key_field}" if value.key_field else value.name
    if not inspect.isclass(value):
        return type(value).__name__
    if value.__module__ == "effectlog.clients.failures":
        return "errors to catch"
    return class_of(value, offered_classes)


def class_of(cls: type, offered_classes: set[type]) -> dict[str, Any]:
    """What it is, how it is made, its values and its methods; what is empty is left out."""
    bases = bases_of(cls, offered_classes)
    made = None if {"Enum", "StrEnum", "Protocol"} & {*bases} or cls.__name__ in RETURNED else signature(cls)
    members = {
        name: vars(base).get(name)
        for base in reversed(cls.__mro__)
        if is_ours(base) and cls.__name__ not in MADE
        for name in (*vars(base).get("__annotations__", ()), *vars(base))
        if name in OPERATORS or not (name.startswith("_") or name in INSIDE)
    }
    methods = {name: call_of(getattr(cls, name)) for name, written in members.items() if is_method(written)}
    fields = {field.name for field in dataclasses.fields(cls)} if "dataclass" in bases and made else set()
    values = [  # A field of a dataclass is one of its parameters.
        f"{name}={written.value}" if isinstance(written, enum.Enum) else name
        for name, written in members.items()
        if name not in fields | methods.keys()
    ]
    if "Protocol" in bases:  # One text, which has to stay the same: what programs have written can't grow.
        calls = [call.replace("(", f"{name}(", 1) for name, call in methods.items()]
        return {"is": bases, "programs write": "; ".join(sorted([*values, *calls]))}
    found = {"is": bases, "made": made, "values": sorted(values), "methods": methods}
    return {part: what for part, what in found.items() if what}


def bases_of(cls: type, offered_classes: set[type]) -> list[str]:
    """Those that are offered, and of Python's own those that no other of them implies."""
    foreign = [base for base in cls.__mro__[:-1] if not is_ours(base)]
    nearest = [base for base in foreign if not any(issubclass(o, base) for o in foreign if o is not base)]
    found = [base for base in cls.__mro__[1:] if base in offered_classes or base in nearest]
    return [base.__name__ for base in found] + ["dataclass"] * dataclasses.is_dataclass(cls)


def is_ours(thing: Any) -> bool:
    return str(thing.__module__).partition(".")[0] == "effectlog"


def is_method(written: Any) -> bool:
    return inspect.isfunction(written) or isinstance(written, staticmethod | classmethod)


def call_of(function: Any) -> str:
    return "async " * inspect.iscoroutinefunction(function) + signature(function)


def signature(function: Any) -> str:
    """Names, kinds and defaults of the parameters, as Python writes them; ``...`` for a default of ours."""
    if inspect.isclass(function) and issubclass(function, Warning | AssertionError):
        return "(*args)"  # Python itself can't say.
    plain = [
        p.replace(annotation=p.empty, default=p.default if p.default is p.empty else Shown(p.default))
        for parameter in inspect.signature(function).parameters.values()
        for p in keywords(function, parameter) or [parameter]
        if p.name != "self"
    ]
    return str(inspect.Signature(plain))


class Shown:
    """A default as text, the same in every process."""

    def __init__(self, value: Any) -> None:
        self.value = value

    def __repr__(self) -> str:
        match self.value:
            case enum.Enum():
                return str(self.value)
            case None | bool() | int() | float() | str() | timedelta() | tuple():
                return repr(self.value)
        return "..."


def keywords(function: Any, parameter: inspect.Parameter) -> Iterable[inspect.Parameter]:
    """The keywords that ``**options`` stands for, where overloads or a TypedDict list them."""
    if parameter.kind is not parameter.VAR_KEYWORD:
        return []
    if named := re.fullmatch(r"Unpack\[(\w+)\]", str(parameter.annotation)):
        modules = [vars(module) for name, module in sys.modules.items() if name.startswith("effectlog")]
        typed = next(module[named[1]] for module in modules if named[1] in module)
        return [
            parameter.replace(name=n, kind=parameter.KEYWORD_ONLY, default=None)
            for n in typed.__annotations__
        ]
    listed = {
        p.name: p for one in get_overloads(function) for p in inspect.signature(one).parameters.values()
    }
    return [p for p in listed.values() if p.kind is p.KEYWORD_ONLY]
