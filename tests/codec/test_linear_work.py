"""Danger: a small value takes so long to encode, decode, check or fingerprint that it blocks the process."""

from __future__ import annotations

import json
import random
import sys
import tracemalloc
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, TypedDict

import pytest
from pydantic import BaseModel

from effectlog import EffectLog, EncodingError, Retry, RunFailed, durable_task, effect
from effectlog.codec import JsonCodec, fingerprint, misfit
from effectlog.codec.json_codec import Tagger
from effectlog.codec.json_text import to_sorted_ascii

CODEC = JsonCodec()
CALLS_PER_PART = 60


class TooMuchWorkError(BaseException):
    """Not an ``Exception``, which the codec would convert."""


def within_calls(most: int, work: Callable[[], Any]) -> Any:
    """Return what ``work`` returns, or stop it after ``most`` calls of Python and C functions."""

    def count(_frame: object, event: str, _: object) -> None:
        nonlocal most
        most -= event in ("call", "c_call")
        if most < 0:
            raise TooMuchWorkError

    sys.setprofile(count)
    try:
        return work()
    finally:
        sys.setprofile(None)


@dataclass(frozen=True)
class Box:
    inner: Any


# Each puts at most five parts around a value.
HASHABLE: list[Callable[[Any], Any]] = [lambda x: (x, 1), lambda x: frozenset({x, "b"}), Box]
AROUND: list[Callable[[Any], Any]] = [
    lambda x: [x, 1.5],
    lambda x: {"a": x, "b": None},
    lambda x: {"a": x, "!": 0},
    lambda x: {"a": x, 1: b"1"},
    lambda x: {"a": x, "\ud800": "é"},
    lambda x: OrderedDict(b=0, a=x),
    Box,
]


@pytest.mark.parametrize("seed", range(25))
def test_the_work_is_linear_in_the_value(seed: int) -> None:
    chance = random.Random(seed)
    levels = chance.randint(30, 90)
    value: Any = 0
    for _ in range(in_key := chance.randint(0, 20)):
        value = chance.choice(HASHABLE)(value)
    value = {value: 0}
    for _ in range(levels - in_key):
        value = chance.choice(AROUND)(value)
    most = CALLS_PER_PART * 5 * levels
    data = within_calls(most, partial(CODEC.encode, value))
    assert within_calls(most, partial(CODEC.decode, data)) == value
    within_calls(most, partial(fingerprint, value))


def test_a_tag_as_the_last_key_of_each_level_does_not_double_the_work() -> None:
    value = json.loads('{"a":' * 30 + "0" + ',"!":0}' * 30)
    assert CODEC.decode(within_calls(5000, partial(CODEC.encode, value))) == value
    within_calls(5000, partial(fingerprint, value))


def test_pairs_are_in_the_order_of_their_whole_text() -> None:
    """Stored fingerprints depend on this order."""
    for value in {1: "z", 10: "a", 1.5: "m", "": 0, (1,): 0}, {float("nan"): n for n in (3, 1, 2)}:
        pairs = Tagger(canonical=True).whole(value)["v"]
        assert len(pairs) == len(value)
        assert pairs == sorted(pairs, key=to_sorted_ascii)


class Left(TypedDict):
    inner: Left | Right | None


class Right(TypedDict):
    inner: Left | Right | None


@pytest.mark.parametrize("leaf", [None, 7])
def test_arms_of_a_union_that_share_a_field_do_not_double_the_work(leaf: Any) -> None:
    value = leaf
    for _ in range(40):
        value = {"inner": value}
    assert (within_calls(40 * 500, partial(misfit, value, Left)) is None) is (leaf is None)


def doubled(twice: Callable[[Any], Any] = lambda x: [x, x], levels: int = 40) -> Any:
    value: Any = 0
    for _ in range(levels):
        value = twice(value)
    return value


@pytest.mark.parametrize(
    "twice",
    [
        lambda x: [x, x],
        lambda x: {1: x, 2: x},
        lambda x: {"a": x, "b": Box(x)},
        lambda x: frozenset({(x, 0), (x, 1)}),
    ],
)
@pytest.mark.parametrize("work", [CODEC.encode, fingerprint])
def test_repeated_parts_are_refused_without_expanding_them(twice: Any, work: Any) -> None:
    with pytest.raises(EncodingError, match="repeated parts would take over 256 MiB"):
        within_calls(100_000, partial(work, doubled(twice)))


def test_one_long_text_that_is_repeated_is_refused() -> None:
    with pytest.raises(EncodingError, match="repeated parts"):
        fingerprint(["x" * 2**20] * 400)


def test_moderate_repetition_is_the_same_as_copies() -> None:
    value = doubled(levels=8)
    copies = json.loads(json.dumps(value))
    assert (CODEC.encode(value), fingerprint(value)) == (CODEC.encode(copies), fingerprint(copies))


@pytest.mark.parametrize(
    "make",
    [
        doubled,
        lambda: list(range(100_000)),
        lambda: [[str(n)] * 100 for n in range(400)],
        lambda: bytes(10**6),
        lambda: [10**4000] * 400,
    ],
)
def test_an_oversized_value_is_refused_before_all_of_it_is_encoded(make: Callable[[], Any]) -> None:
    runtime = EffectLog(":memory:", max_value_bytes=1000)._runtime
    with pytest.raises(EncodingError, match=r"^it takes at least \d+ bytes and 1000 are allowed") as refused:
        within_calls(5000, partial(runtime.stored, make(), "it takes", path="result"))
    assert refused.value.path == "result"


def test_a_value_of_exactly_the_limit_is_stored() -> None:
    for value in 0, [], [0] * 50, {"": []}, ["é" * 300] * 2, doubled(levels=5), {1: b"ab", 2: {3}}:
        data = CODEC.encode(value)
        assert EffectLog(":memory:", max_value_bytes=len(data))._runtime.stored(value, "", path="") == data


@effect(key="only")
async def take(value: Any) -> None: ...


@durable_task(retry=Retry(max_attempts=1))
async def passes_on(value: Any = None) -> None:
    await take(doubled())


async def test_repeated_parts_are_refused_as_an_argument_and_as_a_signal() -> None:
    async with EffectLog(":memory:") as log:
        with pytest.raises(EncodingError, match=r"arguments of task .* take at least"):
            await log.enqueue(passes_on, doubled())
        run = await log.enqueue(passes_on)
        with pytest.raises(EncodingError, match="repeated parts"):
            await log.send(run.id, "key", doubled(), by="ann")
        with pytest.raises(RunFailed, match=r"'value' can't be fingerprinted.*repeated parts"):
            await log.run(passes_on)


class Line(BaseModel):
    sku: str
    price: float
    note: str | None
    tags: list[str]


def python_calls(work: Callable[[], Any]) -> int:
    events: list[str] = []
    sys.setprofile(lambda _frame, event, _: events.append(event))
    try:
        work()
    finally:
        sys.setprofile(None)
    return events.count("call")


@pytest.mark.parametrize(("cls", "most"), [(dict, 3), (Line, 9)])
def test_a_row_of_a_large_value_takes_a_few_calls(cls: Any, most: int) -> None:
    rows = [cls(sku=f"a{n}", price=n + 0.5, note=None, tags=["a", "b"]) for n in range(1000)]
    for work in CODEC.encode, fingerprint, partial(misfit, annotation=list[cls]):
        assert python_calls(partial(work, rows)) < (most + 1) * len(rows)


@pytest.mark.parametrize(
    "make",
    [
        lambda size: "a" * size,
        lambda size: {"body": "é" * size},
        lambda size: [Box(bytes(size))],
        lambda size: [{"text": f"{n:2000}"} for n in range(size // 2000)],
    ],
    ids=["text", "non-ascii", "bytes", "rows"],
)
def test_a_large_value_is_hashed_without_a_copy_of_it(make: Callable[[int], Any]) -> None:
    value = make(size := 10**7)
    tracemalloc.start()
    try:
        fingerprint(value)
        assert tracemalloc.get_traced_memory()[1] < size / 2
    finally:
        tracemalloc.stop()
