"""Records an agent's model requests and plain tools as effects, and decides how each tool is called."""

from __future__ import annotations

import functools
import inspect
import keyword
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, cast

from effectlog._base.model import Policy
from effectlog._core.context import current_attempt, watched_keys
from effectlog._core.decorators.effect import is_effect
from effectlog._core.decorators.spec import Annotation, EffectCall, EffectSpec, TaskSpec
from effectlog.agents.agent_run import Refusal, tool_call_key
from effectlog.errors import ConfigurationError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from effectlog._core.attempt.attempt import Attempt

ToolRule: TypeAlias = "Literal['hold', 'resend', 'unrecorded'] | Callable[[Any], Any]"
"""How to call a tool: a doubt policy, ``"unrecorded"``, or ``effect(...)`` with all of its options."""

_ANYTHING = Annotation(print, lambda _: Any)
_request: ContextVar[Callable[[], Any]] = ContextVar("effectlog_tool_request")


def record(
    attempt: Attempt,
    name: str,
    key: str,
    request: Callable[[], Any],
    policy: str = "resend",
    advice: str | None = None,
) -> Any:
    """Call ``request`` as an effect. Return its result, or a coroutine if the function is async."""
    spec = EffectSpec(
        name,
        inspect.iscoroutinefunction(request),
        _ANYTHING,
        Policy(policy),
        declared_doubt=True,
        advice_for_nested=advice,
    )
    return attempt.call_effect(EffectCall(spec, key, {}, dict, request, (), {}))


class Tools:
    """The rules of ``tools={…}``, and the default for each kind of tool."""

    def __init__(self, owner: str, rules: Mapping[str, ToolRule] | None) -> None:
        self._rules = dict(rules or {})
        for name, rule in self._rules.items():
            if rule not in ("hold", "resend", "unrecorded") and (not callable(rule) or is_declared(rule)):
                raise ConfigurationError(
                    f"{owner}(tools={{{name!r}: {rule!r}}}): a tool's rule is 'hold', 'resend', "
                    "'unrecorded', or effect(key=..., ...) without a function"
                )

    def rule(self, name: str, function: object, *, read_only: bool) -> ToolRule:
        """Return the tool's rule. An effect or a task records itself, so the agent doesn't."""
        if not is_declared(function):
            return self._rules.get(name, "resend" if read_only else "hold")
        if self._rules.get(name, "unrecorded") != "unrecorded":
            raise ConfigurationError(
                f"tool {name!r} is an effect or a task, and tools= has a rule for it too; remove the rule, "
                "and set the options in the tool's decorator"
            )
        return "unrecorded"


def record_tool(
    attempt: Attempt,
    rule: ToolRule,
    name: str,
    schema: Callable[[], Mapping[str, Any]],
    arguments: Mapping[str, Any],
    request: Callable[[], Any],
) -> Any:
    """Call the tool as an effect with this rule. ``arguments`` are those that the model sent."""
    if isinstance(rule, str):
        key, watched = tool_call_key(), watched_keys.get()
        if watched is not None:
            watched.add(key)
        advice = f"to keep them, give the tool the rule tools={{{name!r}: 'unrecorded'}}"
        return record(attempt, f"tool.{name}", key, request, rule, advice)
    _request.set(request)
    values = _as_declared(schema(), arguments)
    return _as_effect(rule, name, tuple(values), inspect.iscoroutinefunction(request))(**values)


def _as_declared(schema: Mapping[str, Any], arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return each parameter's value. Raise Refusal for one that the tool would refuse or convert.

    A tool takes ``7``, ``7.0`` and ``"007"`` as one integer, but they would make three keys.
    """
    values = {}
    for name, declared in schema.get("properties", {}).items():
        value = arguments.get(name, declared.get("default"))
        kinds = [one.get("type") for one in declared.get("anyOf", [declared])]
        if type(value) is int and "number" in kinds:
            value = float(value)
        if name not in arguments and name in schema.get("required", ()):
            raise Refusal(f"The call was not made: it needs the argument {name}.")
        if name in arguments and all(isinstance(one, str) for one in kinds) and _kind(value) not in kinds:
            raise Refusal(f"The call was not made: {name} must be of type {' or '.join(kinds)}.")
        values[name] = value
    return values


def _kind(value: object) -> str:
    kinds = {bool: "boolean", int: "integer", float: "number", str: "string", list: "array", dict: "object"}
    return kinds.get(type(value), "null")


@functools.lru_cache(maxsize=1024)
def _as_effect(
    decorator: Callable[[Any], Any], name: str, parameters: tuple[str, ...], is_async: bool
) -> Any:
    """Declare an effect with the tool's parameters, which its key, question and look-up may use."""

    def call(**_: Any) -> Any:
        return _request.get()()

    async def call_async(**_: Any) -> Any:
        return await _request.get()()

    kinds = inspect.Parameter
    named = [one for one in parameters if one.isidentifier() and not keyword.iskeyword(one)]
    listed = [kinds(one, kinds.KEYWORD_ONLY, default=None) for one in named]
    if len(named) < len(parameters):
        listed.append(kinds("other_arguments", kinds.VAR_KEYWORD))
    function: Any = call_async if is_async else call
    function.__signature__ = inspect.Signature(listed)
    function.__module__, function.__qualname__ = "tool", name
    return decorator(function)


def is_task(function: object) -> bool:
    return isinstance(getattr(function, "spec", None), TaskSpec)


def is_declared(function: Any) -> bool:
    """Whether the function is a task, or an effect that other decorators may have wrapped."""
    if is_task(function):
        return True
    while function is not None and not is_effect(function):
        function = function.func if isinstance(function, functools.partial) else _wrapped(function)
    return function is not None


def _wrapped(function: object) -> object:
    return getattr(function, "__wrapped__", None)


def by_once(task: Any) -> Callable[..., Any]:
    """Return a function that runs the task by ``once``, under its own key or else one of this tool call."""
    if task.spec.key is not None:
        return cast("Callable[..., Any]", task)
    key = f"{current_attempt().run_id}/{tool_call_key()}"
    return lambda *args, **kwargs: task.once(key, *args, **kwargs)
