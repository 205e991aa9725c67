"""Defines the commands and values for a destination's rate limit."""

from __future__ import annotations

from msgspec import Struct


class Limit(Struct, frozen=True):
    """The rate limit that a request counts against, as declared by the sending process.

    If no rate is set, ``interval`` is 0 and the request waits only if the destination requested a pause.
    ``since`` is when the process opened the store: if rates conflict, the newer process's rate wins. ``lane``
    is the queue lane of the caller's slot, and is set once the slot's time has arrived.
    """

    name: str
    interval: float = 0.0
    burst: int = 1
    since: float = 0.0
    lane: int | None = None


class Turn(Struct, frozen=True):
    """A slot in a rate limit's queue. The caller should retry after ``delay`` seconds."""

    delay: float
    lane: int


class CountLookUp(Struct, frozen=True):
    """Count an upcoming look-up against the rate limit. Look-ups have priority over new requests."""

    limit: Limit


class SlowDownAll(Struct, frozen=True):
    """Pause all requests under this rate limit, in every process, for ``seconds``."""

    name: str
    seconds: float


class DealPlaces(Struct, frozen=True):
    """Reassign the slots of parked runs if the rate limit is idle while they wait."""

    name: str


class ForgetLimit(Struct, frozen=True):
    """Delete a rate limit that has had no requests and no waiting callers for ``unused_for`` seconds."""

    name: str
    unused_for: float
