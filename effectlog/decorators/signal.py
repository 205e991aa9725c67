"""Implements ``@signal``, which declares a value that a run can wait to receive from outside."""

from __future__ import annotations

import time
from datetime import datetime
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypeVar, overload

from effectlog.codec import return_annotation
from effectlog.decorators.callables.functions import (
    annotated,
    is_async,
    plain,
    qualified_name,
    refuse_generator,
    refuse_uncallable,
)
from effectlog.decorators.spec import Annotation, SignalCall
from effectlog.decorators.waits import attempt_to_wait_in, checked_key, moment_to_wait_for
from effectlog.errors import ConfigurationError
from effectlog.keys import Binder, KeyTemplate, signature_of
from effectlog.validation import seconds

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from effectlog.clock import Duration

P = ParamSpec("P")
T = TypeVar("T")


class _Declared(Generic[P, T]):
    def __init__(self, function: Callable[P, Any], key: str | Callable[..., str]) -> None:
        self.__wrapped__ = function
        self.__doc__ = function.__doc__
        self.__name__ = getattr(function, "__name__", "signal")
        self.__module__ = function.__module__
        self._name = qualified_name(function)
        inner = plain(function)
        self._binder = Binder(inner)
        self._template = KeyTemplate(
            key, inner, list(signature_of(inner).parameters), what=f"signal {self._name}"
        )
        self._returns = Annotation(annotated(inner), return_annotation)
        self._is_async = is_async(function)

    def key(self, *args: P.args, **kwargs: P.kwargs) -> str:
        """Return the key under which to send the signal for these arguments. May raise KeyTemplateError."""
        return self._template.render(self._binder.bind(args, kwargs), args, kwargs)

    def _call(self, args: Any, kwargs: Any, **deadline: Any) -> Any:
        key = self.key(*args, **kwargs)
        what = f"{self.__name__}({key!r})"
        here = attempt_to_wait_in(what)
        if here is None:
            return self.__wrapped__(*args, **kwargs)
        return here.call_effect(SignalCall(what, self._name, key, self._returns, self._is_async, **deadline))

    def _call_within(self, key: str, timeout: Duration | datetime, args: Any, kwargs: Any) -> Any:
        what = checked_key(f"{self.__name__}.within", key)
        if _admits_none(self._returns.value):
            raise ConfigurationError(
                f"{what}: {self._name} may return None, but within() returns None to indicate a timeout; "
                "declare a type without None"
            )
        if isinstance(timeout, datetime):
            until = moment_to_wait_for(what, timeout)
            return self._call(args, kwargs, deadline=key, until=until, length=max(0.0, until - time.time()))
        delay = seconds(timeout, f"{self.__name__}.within({key!r}, timeout")
        return self._call(args, kwargs, deadline=key, delay=delay, length=delay)

    def __repr__(self) -> str:
        return f"<signal {self._name}>"


class Signal(_Declared[P, T]):
    """A signal that async tasks wait for; made by ``@signal`` from an ``async def``."""

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, T]:
        """Wait for the signal and return its value. The wait has no timeout and occupies no worker."""
        answer: Coroutine[Any, Any, T] = self._call(args, kwargs)
        return answer

    def within(
        self, key: str, timeout: Duration | datetime, /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, T | None]:
        """Wait up to ``timeout`` (seconds or a timedelta) for the signal. Return None on timeout.

        ``key`` names the deadline within the run. The timeout starts when the task first reaches this call,
        so earlier worker downtime delays the deadline. For a fixed deadline, pass a timezone-aware datetime.
        The store records whether the signal or the deadline came first, so every attempt takes the same
        branch. Raises ConfigurationError if the key was already used or the signal's type allows None.
        """
        answer: Coroutine[Any, Any, T | None] = self._call_within(key, timeout, args, kwargs)
        return answer


class BlockingSignal(_Declared[P, T]):
    """A signal that sync tasks wait for; made by ``@signal`` from a ``def``."""

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T:
        """Wait for the signal and return its value. The wait has no timeout and occupies no worker."""
        answer: T = self._call(args, kwargs)
        return answer

    def within(
        self, key: str, timeout: Duration | datetime, /, *args: P.args, **kwargs: P.kwargs
    ) -> T | None:
        """Wait up to ``timeout`` for the signal, and return None on timeout. See ``Signal.within``."""
        answer: T | None = self._call_within(key, timeout, args, kwargs)
        return answer


class _Decorator:
    def __init__(self, key: str | Callable[..., str]) -> None:
        self._key = key

    @overload
    def __call__(  # type: ignore[overload-overlap]  # async functions match this overload first
        self, function: Callable[P, Coroutine[Any, Any, T]]
    ) -> Signal[P, T]: ...
    @overload
    def __call__(self, function: Callable[P, T]) -> BlockingSignal[P, T]: ...
    def __call__(self, function: Callable[P, Any]) -> Signal[P, Any] | BlockingSignal[P, Any]:
        refuse_uncallable(function, f"@signal(key={self._key!r})")
        refuse_generator(function, "@signal")
        return (Signal if is_async(function) else BlockingSignal)(function, self._key)


def signal(*, key: str | Callable[..., str]) -> _Decorator:
    """Declare a value that a run can wait to receive from outside, such as from a webhook or a person.

    Inside an attempt, calling the function waits for a value sent under its key, as in
    ``run.send(delivered.key("A-42"), ...)``. The waiting run has no owner, lease or worker slot. A value that
    was sent earlier is returned immediately. Outside an attempt the function's own body runs, so tests can
    supply a value.

    Args:
        key: identifies one signal within its run. Pass a ``str.format`` template over the parameters, or a
            callable that maps the call's arguments to a non-empty string.

    Raises:
        ConfigurationError: at decoration, for an invalid declaration (KeyTemplateError for an invalid key).
    """
    return _Decorator(key)


def _admits_none(annotation: Any) -> bool:
    return annotation is None or type(None) in getattr(annotation, "__args__", ())
