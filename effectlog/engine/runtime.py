"""Bundles a log's engine and settings for the code that creates or executes its runs."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from effectlog.codec import encode_as
from effectlog.validation import checked_size

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager

    from effectlog.codec import Codec
    from effectlog.context import Request
    from effectlog.engine.engine import Engine
    from effectlog.keys import Seals
    from effectlog.store.protocol import Store


class Use:
    """A token referenced by every user of a log: the log itself, its workers and its run handles."""

    __slots__ = ("__weakref__",)


@dataclass(frozen=True, slots=True)
class Runtime:
    """A log's engine and settings, passed down from ``EffectLog`` as one value. Times are in seconds."""

    engine: Engine
    codec: Codec
    seals: Seals
    """Seals argument fingerprints for storage and comparison."""
    max_value_bytes: int
    lease: float
    heartbeat: float
    log: Callable[[], Any] = lambda: None
    """Returns the ``EffectLog`` for ``current_log()``, or None if there is none or it was collected."""
    around_request: Callable[[Request], AbstractContextManager[object]] | None = None
    """A test hook: a context manager entered around each call of an effect's function. None in production."""
    longest_settle: float = math.inf
    """A cap on settle times, so that tests with a simulated destination need not wait."""
    patience: float = 1.0
    """Scales the time after which waiting calls treat their attempt as stalled. Tests lower it."""

    use: Use = field(default_factory=Use, compare=False)
    """Once this token is garbage-collected, no code can close the log any more."""

    @property
    def store(self) -> Store:
        return self.engine.store

    def stored(self, value: Any, what: str, *, path: str) -> bytes:
        """Encode a value. Raises EncodingError if it can't be stored, or takes more than ``max_value_bytes``.

        ``what`` begins the message, as in ``"the result takes"``; ``path`` names the value.
        """
        return checked_size(
            encode_as(self.codec, value, path), self.max_value_bytes, what, path=path, value=value
        )
