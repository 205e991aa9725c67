"""Durable tasks and journaled side effects for ordinary Python functions.

All public names except errors and records are imported lazily. A module that only declares effects and tasks
therefore does not load the worker code, and the CLI starts quickly.
"""

import sys
from contextlib import suppress
from importlib import import_module
from typing import TYPE_CHECKING, Any

from effectlog.earlier_paths import EarlierPaths
from effectlog.errors import (
    ActionRefused,
    AttemptOver,
    ConfigurationError,
    DecodingError,
    EffectConflict,
    EffectFailed,
    EffectHeld,
    EffectLogControl,
    EffectLogError,
    EffectLogWarning,
    EffectRejected,
    EncodingError,
    IdempotencyConflict,
    KeyTemplateError,
    LeaseLost,
    NoSubscriber,
    NotInAttempt,
    NotInDoubt,
    RunCancelled,
    RunCancelling,
    RunFailed,
    RunHeld,
    RunNotFound,
    RunWaiting,
    SignalConflict,
    SlowDown,
    StoreClosed,
    StoreError,
    StoreRefused,
)
from effectlog.model import (
    Answered,
    Applied,
    AttemptOutcome,
    AttemptRecord,
    DoubtChoice,
    DoubtRecord,
    EffectRecord,
    EffectState,
    ErrorInfo,
    LimitRecord,
    MarkKind,
    MarkRecord,
    NotApplied,
    QuestionRecord,
    RunRecord,
    RunState,
    RunSummary,
    ScheduleRecord,
    Unknown,
    Waiting,
)

if TYPE_CHECKING:
    from effectlog.codec import Codec, JsonCodec
    from effectlog.context import CurrentAttempt, current_attempt, current_transaction, operation_id
    from effectlog.contract import Destination, Rate
    from effectlog.decorators.effect import effect
    from effectlog.decorators.task import Task, durable_task
    from effectlog.decorators.waits import BlockingSignal, Signal, fact, signal, sleep, sleep_until
    from effectlog.log import EffectLog, current_log
    from effectlog.retry import Retry
    from effectlog.runs.run import Run, join
    from effectlog.worker.worker import Worker

_LATER = {
    "BlockingSignal": "decorators.waits",
    "Codec": "codec",
    "CurrentAttempt": "context",
    "Destination": "contract",
    "EffectLog": "log",
    "JsonCodec": "codec",
    "Rate": "contract",
    "Retry": "retry",
    "Run": "runs.run",
    "Signal": "decorators.waits",
    "Task": "decorators.task",
    "Worker": "worker.worker",
    "current_attempt": "context",
    "current_log": "log",
    "current_transaction": "context",
    "durable_task": "decorators.task",
    "effect": "decorators.effect",
    "fact": "decorators.waits",
    "join": "runs.run",
    "operation_id": "context",
    "signal": "decorators.waits",
    "sleep": "decorators.waits",
    "sleep_until": "decorators.waits",
}
"""Maps each lazily imported name to the module that defines it."""

__all__ = [
    "ActionRefused",
    "Answered",
    "Applied",
    "AttemptOutcome",
    "AttemptOver",
    "AttemptRecord",
    "BlockingSignal",
    "Codec",
    "ConfigurationError",
    "CurrentAttempt",
    "DecodingError",
    "Destination",
    "DoubtChoice",
    "DoubtRecord",
    "EffectConflict",
    "EffectFailed",
    "EffectHeld",
    "EffectLog",
    "EffectLogControl",
    "EffectLogError",
    "EffectLogWarning",
    "EffectRecord",
    "EffectRejected",
    "EffectState",
    "EncodingError",
    "ErrorInfo",
    "IdempotencyConflict",
    "JsonCodec",
    "KeyTemplateError",
    "LeaseLost",
    "LimitRecord",
    "MarkKind",
    "MarkRecord",
    "NoSubscriber",
    "NotApplied",
    "NotInAttempt",
    "NotInDoubt",
    "QuestionRecord",
    "Rate",
    "Retry",
    "Run",
    "RunCancelled",
    "RunCancelling",
    "RunFailed",
    "RunHeld",
    "RunNotFound",
    "RunRecord",
    "RunState",
    "RunSummary",
    "RunWaiting",
    "ScheduleRecord",
    "Signal",
    "SignalConflict",
    "SlowDown",
    "StoreClosed",
    "StoreError",
    "StoreRefused",
    "Task",
    "Unknown",
    "Waiting",
    "Worker",
    "current_attempt",
    "current_log",
    "current_transaction",
    "durable_task",
    "effect",
    "fact",
    "join",
    "operation_id",
    "signal",
    "sleep",
    "sleep_until",
]

# Make tracebacks, stored errors and stored values show the public import path, not the defining module.
for _name in __all__:
    _public = globals().get(_name)
    if isinstance(_public, type) and _public.__module__ in {"effectlog.errors", "effectlog.model"}:
        _public.__module__ = __name__
del _name, _public

sys.meta_path.append(EarlierPaths)


def __getattr__(name: str) -> Any:
    if name in _LATER:
        value = globals()[name] = getattr(import_module(f"{__name__}.{_LATER[name]}"), name)
        return value
    if not name.startswith("_"):
        # Keep ``effectlog.retry.Retry`` working: the first build imported its submodules eagerly.
        with suppress(ModuleNotFoundError):
            return import_module(f"{__name__}.{name}")
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
