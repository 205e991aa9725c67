"""Determine a new run's parent and concurrency key, and report idempotency conflicts.

A child run needs an idempotency key, has a maximum depth, and must join its effect's transaction, if any.
"""

from __future__ import annotations

import inspect
from collections import OrderedDict
from typing import TYPE_CHECKING, Any, cast

from effectlog.attempt.marks import stopped_by
from effectlog.context import place
from effectlog.decorators.registry import registered
from effectlog.errors import ConfigurationError, IdempotencyConflict, KeyTemplateError
from effectlog.keys import KeyTemplate
from effectlog.printable import shown
from effectlog.store import commands as c
from effectlog.worker.outcome import MAX_DEPTH

if TYPE_CHECKING:
    from effectlog.attempt.attempt import Attempt
    from effectlog.context import RunningAttempt
    from effectlog.decorators.spec import TaskSpec
    from effectlog.store.rows import NewRun


# --- the parent ------------------------------------------------------------------------------------


def check_child(attempt: RunningAttempt | None, key: str | None, what: str) -> None:
    """Check that the current attempt may create a child run. ``what`` names the call in error messages.

    Raises ConfigurationError if the idempotency key is missing or the runs are nested too deeply. Raises the
    attempt's control signal if the attempt is ending.
    """
    if attempt is None:
        return
    if place.get() is attempt:  # Let a running effect finish; the store still checks the fence.
        attempt.check_way()
    if key is None:
        raise ConfigurationError(
            f"{what} inside run {attempt.run_id} needs an idempotency key: without one, each re-execution "
            "would make another run. Use task.with_options(idempotency_key=…) or emit(…, idempotency_key=…)"
        )
    if attempt.run.depth + 1 > MAX_DEPTH:
        raise ConfigurationError(
            f"{what}: run {attempt.run_id} is at the end of a chain of {MAX_DEPTH} runs, each created by "
            "the previous run; this depth limit stops endless recursion"
        )


def inherit(run: NewRun, attempt: RunningAttempt | None) -> NewRun:
    """Make the run a child of the attempt's run, if there is an attempt, and return the run."""
    if attempt is not None:
        run.parent_id = attempt.run_id
        run.depth = attempt.run.depth + 1
        run.correlation_id = run.correlation_id or attempt.run.correlation_id
    return run


def fence_of(attempt: RunningAttempt | None) -> c.Fence | None:
    """Return the fence that lets the store refuse child runs from an attempt that has lost its lease."""
    return None if attempt is None else attempt.fence


# --- concurrency keys ------------------------------------------------------------------------------


def concurrency_key(spec: TaskSpec, arguments: dict[str, Any]) -> str | None:
    """Return the key by which concurrent runs are limited, or None if the task declares no such key."""
    if spec.concurrency_key is None:
        return None
    call = inspect.BoundArguments(spec.signature, OrderedDict(arguments))
    return spec.concurrency_key.render(_defaults(spec) | arguments, call.args, call.kwargs)


def _defaults(spec: TaskSpec) -> dict[str, Any]:
    return {
        name: parameter.default
        for name, parameter in spec.signature.parameters.items()
        if parameter.default is not parameter.empty
    }


def subscriber_key(subscription: c.Subscription, arguments: dict[str, Any]) -> str | None:
    """Like ``concurrency_key``, for a task that this process may know only from its stored subscription."""
    known = registered().get(subscription.task)
    if known is not None:
        return concurrency_key(known, arguments)
    if subscription.concurrency_key is None:
        return None
    try:
        template = KeyTemplate(subscription.concurrency_key, subscriber_key, arguments)
        return template.render(arguments, (), arguments)
    except KeyTemplateError as error:
        raise KeyTemplateError(
            f"the concurrency key {subscription.concurrency_key!r}, under which {subscription.task} is "
            f"subscribed to {subscription.event!r}, can't be built: {error}"
        ) from error


# --- the outcome -----------------------------------------------------------------------------------


def created(outcome: c.Outcome, attempt: RunningAttempt | None) -> c.Created:
    """Return the created or existing runs. If the store refused, raise the attempt's control signal."""
    if isinstance(outcome, c.Created):
        return outcome
    assert attempt is not None  # noqa: S101 - only a fenced command can be refused
    raise stopped_by(cast("Attempt", attempt), outcome)


def conflict(command: c.CreateRuns, existing: c.Created, names: list[str]) -> IdempotencyConflict:
    """Build the error for an idempotency key that was reused with different values for ``names``."""
    return IdempotencyConflict(
        f"idempotency key {shown(command.idempotency_key)} of {command.scope} belongs to run "
        f"{existing.run_ids[0]} with another {', '.join(names)}; use a new key for a new operation, or the "
        "first call's arguments",
        scope=command.scope,
        idempotency_key=command.idempotency_key,
        parameters=names,
        run_id=existing.run_ids[0],
    )
