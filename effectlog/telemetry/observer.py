"""Defines the telemetry interfaces, with no-op implementations for when telemetry is off."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Protocol, Self, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Sequence
    from contextlib import AbstractContextManager

    from effectlog.context import CurrentAttempt
    from effectlog.decorators.spec import EffectCall, TaskSpec
    from effectlog.store import commands as c
    from effectlog.store.rows import EffectRow, MarkRow, StoredRun

NOTHING: AbstractContextManager[None] = contextlib.nullcontext()


Decision: TypeAlias = "c.SettleEffect | c.AnswerQuestion | c.Mark"
"""The commands with which a person or program resolves an effect, answers a question or sends a signal."""


class ObservedAttempt(Protocol):
    """The parts of an attempt that telemetry uses."""

    run: StoredRun
    task: TaskSpec
    fence: c.Fence
    view: CurrentAttempt
    journal: dict[str, EffectRow]
    reason: str
    """The reason why the attempt no longer accepts new work."""

    @property
    def run_id(self) -> str: ...

    @property
    def store_name(self) -> str: ...

    @property
    def lost(self) -> bool:
        """Whether the attempt has lost its lease."""
        ...

    @property
    def released(self) -> bool:
        """Whether the worker is releasing the attempt's run."""
        ...

    def keep_trace(self, trace: str) -> None:
        """Store the span's context with the attempt."""
        ...


class Counts(Protocol):
    """The metrics of this process, exposed for scraping."""

    def count(self, name: str, **attributes: str) -> None:
        """Increment a counter by one."""

    def begin(self, name: str, **attributes: str) -> None:
        """Initialise a counter to 0."""

    def measure(self, name: str, value: float, **attributes: str) -> None:
        """Record one value in a histogram."""

    def text(self, accept: str) -> tuple[str, bytes]:
        """Return the content type and body of a scrape response."""
        ...

    def end(self) -> None:
        """Stop collecting and exposing metrics."""


class Observer:
    """Receives the events of one attempt. This base class ignores them."""

    __slots__ = ()

    trace: str | None = None
    """The attempt's serialised span context, which is stored with the runs that the attempt creates."""

    def request(self, call: EffectCall, effect: EffectRow) -> AbstractContextManager[None]:
        """Return a context manager that wraps one call of the effect function."""
        del call, effect
        return NOTHING

    def outcome(self, command: c.FinishEffect) -> None:
        """Report that a request's outcome was submitted to the engine."""

    def replayed(self, effect: EffectRow) -> None:
        """Report that an effect call was replayed from the journal."""

    def resent(self, effect: EffectRow) -> None:
        """Report that an effect in doubt is about to be resent."""

    def looked_up(self, effect: EffectRow, answer: object) -> None:
        """Report that an effect in doubt was looked up at its destination."""

    def held(self, key: str, reason: str) -> None:
        """Report that an effect is waiting for a decision."""

    def received(self, signal: MarkRow) -> None:
        """Report that the task body received a signal."""

    def ended(self, command: c.EndAttempt, outcome: c.Outcome) -> None:
        """Report that the attempt's end was recorded."""

    def over(self) -> None:
        """Report that this process has stopped executing the attempt, even if its end wasn't recorded."""


class Traced:
    """A context manager around an operation that later attempts link to. The base class records no span."""

    __slots__ = ("trace",)

    def __init__(self, trace: str | None = None) -> None:
        self.trace = trace
        """The operation's serialised span context."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        pass


class Producer(Traced):
    """Traces one enqueue or emit. Its ``trace`` is stored for the process that claims the new runs."""

    __slots__ = ()

    def made(self, run_ids: Sequence[str], *, created: bool) -> None:
        """Report the runs that the enqueue or emit returned. ``created`` is true if any run is new."""


class Decider(Traced):
    """Traces one decision about a run. Its ``traceparent`` is stored for the run's next attempt."""

    __slots__ = ()


SILENT = Observer()
