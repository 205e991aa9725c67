"""Computes whether a run or an effect's request is retried, and after what delay."""

# Annotations are evaluated here: pydantic and ``get_type_hints`` would look for their names in ``effectlog``.

import math
import random
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from effectlog._base.validation import CENTURY, answers, error_types, whole
from effectlog._compat.class_names import shown_in
from effectlog.clock import Duration
from effectlog.errors import ConfigurationError


@shown_in("effectlog")
@dataclass(frozen=True, slots=True)
class Retry:
    """A retry policy: how many times to retry, and how long to wait between attempts.

    Args:
        max_attempts: stop after this many errors or timeouts. ``1`` disables all retries, so an interrupted
            run fails instead of being taken over.
        max_crashes: fail the run after this many crashes (the lease expired or the process died). Crashes are
            counted separately from errors. The crash count restarts whenever an attempt records something
            new, so a script that makes progress may be killed any number of times.
        delay: the seconds (or a timedelta) before the first retry after an error. Even with ``0``, the retry
            queues behind runs that are already due. A crashed run is retried immediately.
        backoff: the factor by which the delay grows after each retry.
        max_delay: the longest delay before jitter, in seconds or as a timedelta. A longer ``retry_after`` on
            the error, or ``Retry-After`` in its response, overrides this maximum.
        jitter: each delay is randomly lengthened by up to this fraction, to spread retries out.
        give_up_on: exception types (matched by ``isinstance``) that are never retried.
    """

    max_attempts: int = 3
    max_crashes: int = 5
    delay: float = 1.0
    backoff: float = 2.0
    max_delay: float = 300.0
    jitter: float = 0.1
    give_up_on: tuple[type[BaseException], ...] = ()

    if TYPE_CHECKING:  # Durations accept seconds or a timedelta, and are stored as seconds.

        def __init__(
            self,
            max_attempts: int = 3,
            max_crashes: int = 5,
            delay: Duration = 1.0,
            backoff: float = 2.0,
            max_delay: Duration = 300.0,
            jitter: float = 0.1,
            give_up_on: type[BaseException] | Sequence[type[BaseException]] = (),
        ) -> None: ...

    def __post_init__(self) -> None:
        for name in ("max_attempts", "max_crashes"):
            # These counts are not stored, so they need no upper bound. Users pass sys.maxsize for "forever".
            whole(getattr(self, name), f"Retry({name}", least=1, most=math.inf)
        for name, at_least in (("delay", 0.0), ("backoff", 1.0), ("max_delay", 0.0), ("jitter", 0.0)):
            given = self._in_seconds(name)
            is_number = isinstance(given, int | float) and not isinstance(given, bool)
            endless = name != "max_delay" and given == math.inf
            if not is_number or not given >= at_least or endless:
                raise ConfigurationError(f"Retry({name}={given!r}): give a number from {at_least:g} onwards")
        give_up_on = error_types(self.give_up_on, "Retry(give_up_on=)")
        object.__setattr__(self, "give_up_on", give_up_on)

    def _in_seconds(self, name: str) -> Any:
        given = getattr(self, name)
        if name in ("delay", "max_delay") and isinstance(given, timedelta):
            given = given.total_seconds()
            object.__setattr__(self, name, given)
        return given

    @staticmethod
    @answers("Retry.patient(...)")
    def patient(
        *,
        max_attempts: int = 300,
        max_crashes: int = 5,
        delay: Duration = 1.0,
        backoff: float = 2.0,
        max_delay: Duration = 300.0,
        jitter: float = 0.1,
        give_up_on: type[BaseException] | Sequence[type[BaseException]] = (),
    ) -> Retry:
        """Return the policy of a task's ``retry="patient"``, with these fields changed.

        The default attempts and pauses last a day, so a shorter ``max_delay`` needs more ``max_attempts``.
        An effect is resent freely if ``not_applied=``, its contract or its look-up rules out a copy.
        Otherwise ``"resend"`` sends it at most four times without an answer: again in the next attempt, two
        minutes after the first request, and an hour after it. Then the run is held. Until a copy is due, the
        effect raises its earlier error. The task's own errors are retried too, so list the deliberate ones in
        ``give_up_on``.

        Raises ConfigurationError if a value is invalid.
        """
        return Patient(max_attempts, max_crashes, delay, backoff, max_delay, jitter, give_up_on)

    @staticmethod
    def checked(given: Any, what: str, otherwise: str = "") -> Retry | None:
        """Return ``given`` if it is a ``Retry`` or None. Otherwise raise ConfigurationError."""
        if given is None or isinstance(given, Retry):
            return given
        raise ConfigurationError(
            f"{what}: retry={given!r}; give a Retry, as in Retry(max_attempts=5){otherwise}"
        )

    def delay_after(self, errors: int, at_least: float = 0.0) -> float:
        """Return the seconds to wait after error number ``errors``.

        The result is never shorter than the declared delay or than ``at_least``.
        """
        try:
            base = min(self.delay * self.backoff ** (errors - 1), self.max_delay)
        except OverflowError:
            base = self.max_delay
        spread = 1.0 + self.jitter * random.random()  # noqa: S311 - not used for security
        return min(max(base, at_least) * spread, CENTURY)

    def longest_wait(self) -> float:
        """Return the worst-case sum of all retry delays, in seconds."""
        retries = self.max_attempts - 1
        delay, total = self.delay, 0.0
        if self.backoff <= 1.0 or delay <= 0.0:
            total, retries = retries * min(delay, self.max_delay), 0
        while retries > 0 and delay < self.max_delay:
            total, delay, retries = total + delay, delay * self.backoff, retries - 1
        return (total + retries * self.max_delay) * (1.0 + self.jitter)

    def ends_after_error(self, errors: int) -> bool:
        """Whether this number of errors exhausts the retries."""
        return errors >= self.max_attempts

    def ends_after_crash(self, crashes: int) -> bool:
        """Whether this number of crashes exhausts the retries."""
        return crashes > 0 and (self.max_attempts == 1 or crashes >= self.max_crashes)


# ``dataclass`` generates ``__init__``, so the decorator has to be applied afterwards.
Retry.__init__ = answers("Retry(...)")(Retry.__init__)  # type: ignore[method-assign]


class Patient(Retry):
    """A ``Retry`` that limits copies. A field for that would change the stored form of every ``Retry``."""

    __slots__ = ()

    def __repr__(self) -> str:
        return f"Retry.patient({Retry.__repr__(self).partition('(')[2]}"
