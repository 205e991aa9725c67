"""Builds span attributes, using semantic convention names or else the prefix ``effectlog.``."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any
from urllib.parse import urlsplit

from effectlog._base.model import EffectState, MarkKind
from effectlog._core.decorators.spec import EffectCall
from effectlog._core.telemetry.settings import ObservedAttempt, settings
from effectlog.store.rows import AttemptRow, EffectRow, StoredRun

type Attributes = dict[str, str | int | bool]


def message(operation: str, kind: str, destination: str, store: str) -> Attributes:
    """Return ``messaging.*`` attributes, treating a run as a message sent to its task or event."""
    return {
        "messaging.system": "effectlog",
        "messaging.operation.type": kind,
        "messaging.operation.name": operation,
        "messaging.destination.name": destination,
        **_server(store),
    }


def of_attempt(attempt: ObservedAttempt) -> Attributes:
    task = attempt.task
    found = _of_attempt(attempt.run, task.name, attempt.view.worker, attempt.store_name)
    found |= _within(attempt.run, task.name, attempt.fence.attempt)
    return found | {"code.function.name": _qualified(task.function)}


def of_lost_attempt(run: StoredRun, attempt: AttemptRow, store: str) -> Attributes:
    """Return the attributes of a lost attempt, using only its stored rows."""
    found = _of_attempt(run, run.row.task, attempt.worker, store)
    return found | _within(run, run.row.task, attempt.number)


def _within(run: StoredRun, task: str, attempt: int) -> Attributes:
    return {
        "effectlog.run.id": run.row.id,
        "effectlog.task": task,
        "effectlog.attempt": attempt,
        "effectlog.fence": attempt,
    }


def _of_attempt(run: StoredRun, task: str, worker: str, store: str) -> Attributes:
    found = message("attempt", "process", task, store)
    found |= {"messaging.message.id": run.row.id, "messaging.client.id": worker}
    if run.correlation_id is not None:
        found["messaging.message.conversation_id"] = run.correlation_id
    if run.parent_id is not None:
        found["effectlog.parent.run.id"] = run.parent_id
    return found


def of_request(attempt: ObservedAttempt, call: EffectCall, effect: EffectRow) -> Attributes:
    found = of_effect(effect) | _within(attempt.run, attempt.task.name, attempt.fence.attempt)
    found |= {
        "code.function.name": _qualified(call.function),
        "effectlog.request": effect.requests,
        "effectlog.replayed": False,
        "effectlog.in_doubt": effect.open_requests > 1,
        "effectlog.policy": effect.policy.value,
    }
    destination = call.spec.destination
    if destination is not None:
        found |= {"effectlog.destination": destination.name, "service.peer.name": destination.name}
    return found


def of_lost_request(run: StoredRun, attempt: AttemptRow, effect: EffectRow) -> Attributes:
    found = of_effect(effect) | _within(run, run.row.task, attempt.number)
    return found | {"effectlog.policy": effect.policy.value, "effectlog.outcome": "unknown"}


def of_effect(effect: EffectRow) -> Attributes:
    return {
        "effectlog.effect": effect.name,
        "effectlog.operation_id": effect.operation_id,
        **of_key(effect.key),
    }


def of_resolution(effect: EffectRow) -> Attributes:
    outcome = "Applied" if effect.state is EffectState.COMPLETED else "NotApplied"
    return of_effect(effect) | {"effectlog.outcome": outcome} | of_decider(effect.resolved_by)


def of_signal(key: str, by: str | None) -> Attributes:
    return of_wait(MarkKind.SIGNAL, key) | of_decider(by)


def of_decider(by: str | None) -> Attributes:
    return {"effectlog.decided_by": by} if settings.decided_by and by is not None else {}


def of_wait(kind: str, key: str) -> Attributes:
    found: Attributes = {"effectlog.wait.kind": str(kind)}
    if settings.effect_keys:
        found["effectlog.wait.key"] = key
    return found


def of_key(key: str) -> Attributes:
    """Return the effect key attribute, unless keys are disabled because they may hold personal data."""
    return {"effectlog.effect.key": key} if settings.effect_keys else {}


@lru_cache(maxsize=64)
def _server(store: str) -> Attributes:
    if not store.startswith("postgres"):
        return {}
    hosts = store.partition("://")[2].partition("/")[0].rpartition("@")[2]
    if "," in hosts:  # urllib can't split a failover URL, and the host that responds may change.
        return {"server.address": hosts}
    url = urlsplit(store)
    found: Attributes = {"server.address": url.hostname} if url.hostname else {}
    return found | ({"server.port": url.port} if url.port else {})


def _qualified(function: Callable[..., Any]) -> str:
    module, name = getattr(function, "__module__", None), getattr(function, "__qualname__", None)
    return f"{module}.{name}" if module and name else repr(type(function))
