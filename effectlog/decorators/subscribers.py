"""Checks that an emitter can create a task's runs from the stored subscription alone."""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING

from effectlog.errors import ConfigurationError

if TYPE_CHECKING:
    from effectlog.decorators.spec import TaskSpec


def check_subscriber(spec: TaskSpec) -> None:
    """Raise ConfigurationError if an emitter would need information that a subscription can't store."""
    if not spec.events:
        return
    parameter = payload_parameter(spec)
    key = spec.concurrency_key
    if key is not None and (spec.concurrency_template is None or key.fields - {parameter}):
        raise ConfigurationError(
            f"task {spec.name} is subscribed to an event, so its concurrency_key= must be a template over "
            f"its payload {{{parameter}}} alone: the emitting process may not have the task's code"
        )


def payload_parameter(spec: TaskSpec) -> str:
    """Return the name of the parameter that receives an event's payload, or raise ConfigurationError."""
    variadic = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
    takers = [p for p in spec.signature.parameters.values() if p.kind not in variadic]
    required = [p.name for p in takers if p.default is p.empty]
    names = [p.name for p in takers]
    if not names or len(required) > 1:
        raise ConfigurationError(
            f"task {spec.name} is subscribed to an event, so it must take the payload as its one required "
            f"parameter; its signature is {spec.signature}"
        )
    return required[0] if required else names[0]
