"""Defines the data that describes declared tasks and effects, and their calls."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from msgspec import Struct

if TYPE_CHECKING:
    import inspect
    from collections.abc import Callable

    from effectlog.contract import Destination
    from effectlog.decorators.approval import Approval
    from effectlog.decorators.look_up_arguments import LookUpArguments
    from effectlog.keys import KeyTemplate
    from effectlog.model import Policy
    from effectlog.retry import Retry
    from effectlog.store.commands import Schedule


class Annotation:
    """A function's annotations, resolved on first use because they may name a class defined later."""

    __slots__ = ("_function", "_resolve", "_value")

    def __init__(self, function: Callable[..., Any], resolve: Callable[[Callable[..., Any]], Any]) -> None:
        self._function = function
        self._resolve: Callable[[Callable[..., Any]], Any] | None = resolve
        self._value: Any = None

    @property
    def value(self) -> Any:
        if self._resolve is not None:
            self._value = self._resolve(self._function)
            self._resolve = None
        return self._value


ErrorTypes = tuple[type[BaseException], ...]


class EffectSpec(Struct, frozen=True, weakref=True):
    """One ``@effect`` declaration."""

    name: str
    is_async: bool
    returns: Annotation
    policy: Policy
    declared_doubt: bool = False
    """Whether the policy was set explicitly with ``in_doubt=``."""
    look_up: Callable[..., Any] | None = None
    look_up_arguments: LookUpArguments | None = None
    lookup_budget: float = 300.0
    destination: Destination | None = None
    destination_json: str | None = None
    retry: Retry | None = None
    timeout: float | None = None
    not_applied: ErrorTypes = ()
    final: ErrorTypes = ()
    ignore: frozenset[str] = frozenset()
    approval: Approval | None = None
    transactional: bool = False
    """Whether the effect's writes commit with its completed record, in a transaction that the store opens."""


class EffectCall(Struct, frozen=True):
    """One call of an effect inside an attempt."""

    spec: EffectSpec
    key: str
    fingerprints: dict[str, str]
    default_fingerprints: Callable[[], dict[str, str]]
    function: Callable[..., Any]
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    instance: Any = None
    arguments: dict[str, Any] = {}
    """The arguments by name, without ``self`` and ``cls``. An approval applies to these values."""


class SleepCall(Struct, frozen=True):
    """One sleep inside an attempt: for ``delay`` seconds, or ``until`` a time (seconds since the epoch)."""

    what: str
    key: str
    is_async: bool
    delay: float | None = None
    until: float | None = None
    length: float = 0.0
    """The declared length of the sleep, in seconds."""


class FactCall(Struct, frozen=True):
    """One call of ``fact`` inside an attempt. The first result of ``function`` is recorded and reused."""

    what: str
    key: str
    function: Callable[[], Any]
    is_async: bool = False


class SignalCall(Struct, frozen=True):
    """One wait for a signal inside an attempt.

    ``deadline`` is the key of the timer that ends the wait, after ``delay`` seconds or at the time ``until``.
    """

    what: str
    name: str
    key: str
    returns: Annotation
    is_async: bool
    deadline: str | None = None
    delay: float | None = None
    until: float | None = None
    length: float | None = None
    """The declared timeout in seconds, or None without a deadline."""


class EndsCall(Struct, frozen=True):
    """One wait, inside an attempt, for other runs to end."""

    what: str
    run_ids: tuple[str, ...]
    is_async: bool


WaitCall = SleepCall | FactCall | SignalCall | EndsCall


class TaskSpec(Struct, frozen=True, weakref=True):
    """One ``@durable_task`` declaration."""

    name: str
    function: Callable[..., Any]
    is_async: bool
    signature: inspect.Signature
    returns: Annotation
    accepts: Annotation
    retry: Retry
    aliases: tuple[str, ...] = ()
    events: tuple[str, ...] = ()
    timeout: float | None = None
    concurrency: int | None = None
    concurrency_key: KeyTemplate | None = None
    concurrency_template: str | None = None
    on_dead: str | None = None
    schedule: Schedule | None = None

    @property
    def names(self) -> tuple[str, ...]:
        """Every name under which a run of this task may be stored."""
        return (self.name, *self.aliases)
