"""Times the plain call of a function with a key, and counts its thread switches and round trips."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from urllib.parse import urlsplit

from benchmarks.peers.network import relayed
from benchmarks.peers.peer import Measure
from benchmarks.throughput.figures import Rate
from benchmarks.throughput.timing import WARM_UP, Stopwatch, middle

Opened = Callable[[str, int], AbstractContextManager[Callable[[str], object]]]
"""Opens a store, and yields a function that takes a key, makes so many effects and returns their number."""

PLAIN_EFFECTS = 2


def plain_rows(opened: Opened, *, uses_store: bool = True) -> dict[str, Measure]:
    """The rows of a system whose caller waits for the result of a call with a key."""
    return {
        name: partial(_measure, opened, effects, repeat=name == "plain_repeat", uses_store=uses_store)
        for name, effects in (("sender", 1), ("plain_new", PLAIN_EFFECTS), ("plain_repeat", PLAIN_EFFECTS))
    }


def _measure(opened: Opened, effects: int, store: str, calls: int, *, repeat: bool, uses_store: bool) -> Rate:
    with opened(store, effects) as call:
        keys, taken = _prepared(call, "timed", calls, repeat=repeat), []
        before = _switches()
        for key in keys:
            watch = Stopwatch()
            result = call(key)
            taken.append(watch.rate(1))
            assert result == effects
        rate = replace(middle(taken), switches=(_switches() - before) / calls)
    if uses_store and urlsplit(store).port:
        return replace(rate, trips=_trips(opened, effects, store, min(calls, 50), repeat=repeat))
    return rate


def _prepared(call: Callable[[str], object], name: str, calls: int, *, repeat: bool) -> list[str]:
    """Warm the system up, and return the keys to measure. For a repeat, their runs have ended."""
    warm, keys = [f"{name} warm {n}" for n in range(WARM_UP)], [f"{name} {n}" for n in range(calls)]
    for key in (*warm, *(keys if repeat else ()), *warm):
        call(key)
    return keys


def _switches() -> int:
    """How often a thread of this process has waited: for another thread, the disk or the server."""
    import resource  # noqa: PLC0415 - Windows lacks it, and the tests of the tables import this module

    return resource.getrusage(resource.RUSAGE_SELF).ru_nvcsw


def _trips(opened: Opened, effects: int, url: str, calls: int, *, repeat: bool) -> float:
    """Count a call's round trips in a pass of their own, because the proxy slows them down."""
    with relayed(url) as (address, wire), opened(address, effects) as call:
        keys = _prepared(call, "counted", calls, repeat=repeat)
        wire.events.clear()
        for key in keys:
            call(key)
        return wire.events.count("trip") / calls
