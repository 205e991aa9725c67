"""Defines every exception and warning that effectlog raises.

There are two hierarchies, so that ``except Exception`` in user code cannot swallow a control exception::

    Exception
      EffectLogError              something went wrong; the message says what to do next
        ConfigurationError          a declaration or a setting is not usable (raised early)
          KeyTemplateError            a key can't be built from the call, or lacks its id
        StoreError                  the store can't be opened, read or written
          StoreRefused                the store is unsuitable and was not opened
          StoreClosed                 used after close, or after a fork
        EncodingError               a value can't be stored; names its path and type
        DecodingError               a stored value can't be rebuilt here
          CodecUnavailable            a codec lacks a key or its service; the run is released
        IdempotencyConflict         same run key, different arguments
        EffectConflict              same effect key, different arguments or another function
        SignalConflict              same signal, different value
        SlowDown                    raise it in an effect to pause requests to the destination
        EffectFailed                an effect failed permanently (a declared ``final`` error)
        EffectRejected              a person rejected an effect, or it was not approved in time
        RunNotFound                 no run has this id or key
          RunPurged                   the run was deleted, and its run key is kept
        NoSubscriber · NotInAttempt · NotInDoubt · ActionRefused
        RunFailed · RunCancelled · RunHeld      raised by ``Run.result()``
    BaseException
      EffectLogControl            ends an attempt from inside; never catch it
        LeaseLost                   the attempt no longer owns its run
        AttemptOver                 the attempt is ending: no effect may start
        EffectHeld                  an effect waits for a decision or an approval
        RunWaiting                  the run waits for a time or a signal
        RunCancelling               cancellation of the run was requested

These classes depend on no other effectlog code. Pickling an exception preserves its fields.
"""

# Annotations are evaluated here: pydantic and ``get_type_hints`` would look for their names in ``effectlog``.

from datetime import timedelta
from enum import StrEnum
from typing import Any, Literal


def _rebuild(cls: type[BaseException], message: str, fields: dict[str, Any]) -> BaseException:
    return cls(message, **fields)


class EffectLogError(Exception):
    """Base class of effectlog's ordinary errors. Each has a message, and named fields as attributes."""

    def __init__(self, message: str, /, **fields: Any) -> None:
        super().__init__(message)
        self.__dict__.update(fields)

    def __reduce__(self) -> tuple[Any, ...]:
        return _rebuild, (type(self), str(self), dict(self.__dict__))


class EffectLogControl(BaseException):
    """Base class of the exceptions that effectlog raises inside a task to end its attempt.

    These exceptions derive from ``BaseException``, so that ``except Exception`` in a task cannot continue a
    run that the worker no longer owns. Don't catch them, or re-raise them if you must.
    """

    def __init__(self, message: str, /, **fields: Any) -> None:
        super().__init__(message)
        self.__dict__.update(fields)

    def __reduce__(self) -> tuple[Any, ...]:
        return _rebuild, (type(self), str(self), dict(self.__dict__))


class ConfigurationError(EffectLogError):
    """A declaration or a setting is invalid. Raised before anything is stored."""


class KeyTemplateError(ConfigurationError):
    """A key can't be built, or a new run's key lacks its id. The message names the function and the field.

    If a key function raised, this error also has that exception's type, so ``except KeyError`` still works.
    """


class StoreTrouble(StrEnum):
    """Values of ``StoreError.reason``, for the failures that callers handle specially."""

    RUN_LOCKED = "run locked"
    """The run's row is locked by another session's open transaction."""
    LOCKED_HERE = "locked here"
    """An open transaction in this process blocks the store's writes. Commit that transaction first."""
    TAKES_NO_WRITES = "takes no writes"
    """The store currently accepts no writes at all, because the disk is full or read-only."""
    STORE_GONE = "store gone"
    """The store's file was replaced after it was opened. Retrying does not help."""
    OUTCOME_UNKNOWN = "outcome unknown"
    """The response to a commit was lost, so the commit may or may not have succeeded."""
    SESSION_LOST = "session lost"
    """This process has lost its database session, and starts no effects until it reconnects."""
    POOL_EXHAUSTED = "pool exhausted"
    """No connection became free in time."""
    TRANSACTION_LOST = "transaction lost"
    """The connection of an effect's transaction broke, so nothing that the effect wrote is stored."""


class StoreError(EffectLogError):
    """The store could not be read or written. Effects that have not started yet are not started.

    ``transient`` is true if a retry can help, such as after a locked file or a lost connection. ``reason`` is
    set for the failures that callers handle specially.
    """

    transient: bool = False
    reason: StoreTrouble | None = None


class StoreRefused(StoreError):
    """The store is unsuitable, so effectlog refused to open it. The message gives the reason and the fix."""


class StoreClosed(StoreError):
    """The log was used after it was closed, or in a forked child of the process that opened it."""


class EncodingError(EffectLogError):
    """A value can't be stored. Fields: ``path`` (the location inside the value), ``type_name``.

    ``effect_key`` is set if the value is the result of an effect that already happened. A run fails with
    that error if a later attempt uses the result. To resume the run, supply a result with ``resolve`` and
    call ``retry``.
    """

    path: str
    type_name: str
    effect_key: str | None = None


class DecodingError(EffectLogError):
    """A stored value can't be rebuilt in this process. Fields: ``path``, ``type_name``.

    ``damaged`` is true if the stored bytes are corrupt, so that no other process can decode them either.
    ``unknown_tag`` is true if a newer effectlog or another program wrote a kind of value that this one lacks.
    """

    path: str
    type_name: str
    damaged: bool = False
    unknown_tag: bool = False


class CodecUnavailable(DecodingError):
    """Raise this error in a codec that lacks a key, or can't reach its service.

    A worker then releases the run, which uses up no attempt. The message is stored as plain text.
    """

    path = type_name = ""

    def __init__(self, message: str = "a key or a service is missing", /, **fields: Any) -> None:
        super().__init__(message, **fields)


class IdempotencyConflict(EffectLogError):
    """The run key already belongs to a run with different arguments.

    Give another operation another key. ``ignore=`` is only for a repeat of the same one: after a success, a
    call that differs in an ignored argument sends nothing, and gets the first result.

    Fields: ``scope``, ``idempotency_key``, ``parameters`` (the names that differ), ``run_id``. ``created``
    lists the ids of the runs that the ``enqueue_many`` call stored despite the conflict.
    """

    scope: str
    idempotency_key: str
    parameters: list[str]
    run_id: str
    created: tuple[str, ...] = ()


class EffectConflict(EffectLogError):
    """An effect key was reused with different arguments or by a different function.

    If one attempt makes both calls, the run fails without an undo, and the task can't catch the error.

    Add the missing value to the key, and retry the run. The recorded call keeps its record if the effect is a
    module-level function without ``ignore=``, whose key is a template over plain arguments. Otherwise change
    the key only for new runs, and cancel the affected run or finish it by hand.

    A task with ``ignore=`` also fails with this error if a call's values could replace a request that may
    have been applied. Nothing was sent. Call again with the earlier values, or resolve that request's doubt.

    Fields: ``run_id``, ``effect_key``, ``parameters`` (the names that differ).
    """

    run_id: str
    effect_key: str
    parameters: list[str]


class SignalConflict(EffectLogError):
    """A signal with a different value was already sent under this key. The first value is kept.

    Fields: ``run_id``, ``key``, ``stored`` (the first value), ``by`` (its sender).
    """

    run_id: str
    key: str
    stored: Any
    by: str | None


class EffectFailed(EffectLogError):
    """An effect failed permanently. Raised on the first execution and again on every replay.

    The exception is an instance of both this class and the declared ``final`` type. Fields: ``run_id``,
    ``effect_key``, ``type_name``, ``message``, ``traceback``. Under other names it has the attributes of the
    original error that could be stored.
    """

    run_id: str
    effect_key: str
    type_name: str
    message: str
    traceback: str


class EffectRejected(EffectLogError):
    """A person rejected an effect, or the effect was not approved in time. Raised again on every replay.

    No request was sent. This error is not an EffectFailed, so that a fallback written for failures can't
    bypass a rejection. The error ends the run unless caught. Fields: ``run_id``, ``effect_key``, ``by`` and
    ``reason`` (None if not given), ``expired`` (true if no answer came in time).
    """

    run_id: str
    effect_key: str
    by: str | None
    reason: str | None
    expired: bool


class NotInAttempt(EffectLogError):
    """``operation_id()`` or ``current_attempt()`` was called outside an effect or attempt."""


class NotInDoubt(EffectLogError):
    """``resolve`` was called for an effect that is not in doubt. ``reason`` gives the effect's status.

    ``"not begun"``: the run has not started such an effect. ``"being executed"``: a live worker is still
    awaiting the outcome and may yet lose it, so call ``resolve`` again later. ``"settled"``: the outcome is
    known. Fields: ``run_id``, ``effect_key``, ``reason``, ``state``, ``resolved_by``.
    """

    run_id: str
    effect_key: str
    reason: Literal["not begun", "being executed", "settled"]
    state: str | None
    resolved_by: str | None


class ActionRefused(EffectLogError):
    """An action such as a retry, an undo or an approval was refused. Fields: ``run_id``, ``reason``."""

    run_id: str
    reason: str


class RunNotFound(EffectLogError):
    """No run has the given id or run key.

    Fields: ``run_id``, or ``task`` and ``idempotency_key`` when raised by ``find_run``.
    """

    run_id: str = ""
    task: str = ""
    idempotency_key: str = ""


class RunPurged(RunNotFound):
    """The run has ended and was purged or erased. Its run key is kept, so a repeat executes nothing.

    Fields: ``state`` (the ``RunState`` in which the run ended), ``run_id``, ``task``, ``idempotency_key``.
    """

    state: str


class NoSubscriber(EffectLogError):
    """No task is subscribed to the event, so nothing was recorded. Field: ``event``."""

    event: str


class RunFailed(EffectLogError):
    """The run ended ``failed``. Fields: ``run_id``, ``type_name``, ``message``, ``traceback``, ``undone``.

    ``undone`` is true if ``log.run`` or ``once`` has seen the run's undo succeed.
    """

    run_id: str
    type_name: str
    message: str
    traceback: str
    undone: bool = False


class RunCancelled(EffectLogError):
    """The run was cancelled. Field: ``run_id``."""

    run_id: str


class RunHeld(EffectLogError):
    """The run waits for a decision about an effect in doubt, or for an approval.

    Fields: ``run_id``, ``effect_keys``, and those effects' declared names in ``in_doubt`` and ``to_approve``.
    """

    run_id: str
    effect_keys: list[str]
    in_doubt: tuple[str, ...] = ()
    to_approve: tuple[str, ...] = ()


class LeaseLost(EffectLogControl):
    """The attempt no longer owns its run: another worker may be executing it. Field: ``run_id``."""

    run_id: str


class AttemptOver(EffectLogControl):
    """No more effects may start, because the task body has finished or the run was drained or released."""


class WithoutCodec(AttemptOver):
    """Replaces CodecUnavailable in a body, which could catch that and take another path."""


class EffectHeld(EffectLogControl):
    """An effect waits for a decision or an approval; the run will be ``held``. Field: ``effect_key``."""

    effect_key: str


class RunWaiting(EffectLogControl):
    """The run is being parked until a given time or until a signal arrives. Field: ``run_id``."""

    run_id: str


class RunCancelling(EffectLogControl):
    """Cancellation of the run was requested, so no further effect starts."""


class SlowDown(EffectLogError):
    """Raise this error in an effect to pause all requests to the effect's destination.

    ``retry_after`` is the length of the pause, in seconds or as a timedelta, capped at one hour. For up to a
    day, these pauses do not use up attempts. As with any error, the contract and ``not_applied=`` determine
    whether the request counts as applied.
    """

    retry_after: float | timedelta

    def __init__(
        self,
        message: str = "the destination asks for a pause",
        /,
        *,
        retry_after: float | timedelta,
        **fields: Any,
    ) -> None:
        super().__init__(message, retry_after=retry_after, **fields)


class EffectLogWarning(UserWarning):
    """The category of effectlog's warnings. ``docs/reference/warnings.md`` explains each by its code."""

    code: str = ""
    """The warning's name, such as ``"no-key"``. Its text ends with that name in square brackets."""


NEVER_RETRIED = (EffectFailed, EffectRejected, RunFailed, RunCancelled, RunPurged)
"""The errors that end a run at once, because another attempt would raise them again."""
