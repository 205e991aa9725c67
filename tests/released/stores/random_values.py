"""Makes the same values in every build, from a seed. ``main`` prints what its build makes of them."""

import enum
import json
import struct
import sys
from collections import Counter, OrderedDict, defaultdict
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from functools import cached_property, partial
from pathlib import PurePosixPath
from random import Random
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic

import effectlog
from effectlog import EncodingError
from effectlog.codec import JsonCodec, fingerprint, register

Colour, Level = enum.StrEnum("Colour", "a b é"), enum.IntEnum("Level", "low high")
Rights = enum.Flag("Rights", "read write")


class Share(Fraction): ...


register(Share, encode=str, decode=Share)


class Name(str):
    __slots__ = ()


class Pair(NamedTuple):
    b: Any
    a: Any


@dataclass
class Open:
    b: Any
    a: Any = None
    late: Any = field(init=False)

    @cached_property
    def label(self):
        return (1, "label")


@dataclass(frozen=True, slots=True)
class Slotted:
    b: Any
    a: Any


class Packed(msgspec.Struct):
    b: Any
    a: Any = None


class Model(pydantic.BaseModel):
    b: Any
    a: Any = pydantic.Field(None, alias="é")


class Loose(Model, extra="allow"):
    _cache: Any = pydantic.PrivateAttr(default_factory=dict)


class Root(pydantic.RootModel[Any]): ...


LETTERS = 'xU !"\\/,\0\b\f\n\r\t\x1f~\x7f\x80é\u2028\uffff😀\U0010ffff'
ZONES = None, UTC, ZoneInfo("Europe/Paris"), timezone(timedelta(hours=-3)), timezone(timedelta(0), "Z")
LONG = 2**18
"""Longer than one of the pieces in which a value is hashed."""


def text(chance):
    letters = chance.choice(("ab", "ab", LETTERS[:17], LETTERS, LETTERS + "\ud800\udc00"))
    return "".join(chance.choices(letters, k=chance.choice((0, 1, 1, 2, 5, 31, 32, 255, 256))))


def number(chance):
    return chance.choice(
        (
            struct.unpack("<d", chance.randbytes(8))[0],
            chance.uniform(-10, 10) * 10.0 ** chance.randint(-7, 18),
            10.0 ** chance.randint(-7, 23),
            round(chance.uniform(0, 1000), 2),
            chance.getrandbits(chance.randint(1, 53)) / 2 ** chance.randint(1, 24),  # Two texts may tie.
            chance.choice((0.0, -0.0, float("inf"), float("nan"))),
            chance.choice((1, -1)) * 2 ** chance.choice((0, 31, 53, 63, 64, 300)) + chance.randint(-1, 1),
        )
    )


def scalar(chance):
    if chance.random() < 0.7:
        return chance.choice((text, number))(chance)
    day, zone, fold = date.fromordinal(chance.randint(9, 10**6)), chance.choice(ZONES), chance.randint(0, 1)
    clock = time(chance.randrange(24), 1, 2, chance.choice((0, 7)), zone, fold=fold)
    return chance.choice(
        (
            *(None, True, False, msgspec.UNSET, day, clock, datetime.combine(day, clock)),
            *(timedelta(chance.uniform(-9, 9)), Decimal(chance.randint(0, 99)).scaleb(chance.randint(-9, 9))),
            *(UUID(int=chance.getrandbits(128)), chance.randbytes(chance.randint(0, 5)), Name("a")),
            *(*Colour, Level.high, Rights(chance.randint(0, 3)), Share(1, 3), PurePosixPath("/é")),
        )
    )


def key(chance):
    return chance.choice((scalar(chance), text(chance), Slotted(text(chance), (number(chance),))))


def touched(chance, record):
    """Give a dataclass an attribute that is no field, or its fields in another order."""
    if chance.random() < 0.7:
        record.late = 1
    if chance.random() < 0.3:
        assert record.label
    if chance.random() < 0.3:
        record.b = vars(record).pop("b")
    return record


def nested(chance, depth):
    if depth == 0 or chance.random() < 0.15:
        return scalar(chance) if chance.random() < 0.998 else chance.choice((iter, bytearray()))
    a, b, *more = parts = [nested(chance, depth - 1) for _ in range(chance.randint(2, 4))]
    keys = [key(chance) for _ in more]
    by_key = dict(zip(keys, parts, strict=False))
    makers = (
        *(lambda: more, lambda: parts, lambda: [a, b, a, [a]], lambda: tuple(more), lambda: Pair(a, b)),
        *[lambda: {text(chance): part for part in parts}] * 3,
        *(lambda: by_key, lambda: OrderedDict(by_key), lambda: defaultdict(list, by_key)),
        *(lambda: Counter(keys), lambda: set(keys), lambda: frozenset(map(text, [chance] * 5))),
        *(lambda: touched(chance, Open(a, b)), lambda: Slotted(a, b), lambda: Packed(a), lambda: Root(a)),
        *(lambda: [Model(b=a), Model(b=b, é=a), Model(b=0)], lambda: Loose(b=a), lambda: Loose(b=a, more=b)),
    )
    return chance.choice(makers)()


def long(chance):
    """Return values that are hashed in pieces, in the places where that might matter."""
    size = LONG + chance.randint(0, 2)
    body = "".join(chance.choices(chance.choice(("ab", LETTERS)), k=size))
    rows = [{"n": number(chance), "text": text(chance)} for _ in range(4000)]
    blob = chance.randbytes(size)
    ordered = {body, body + "a", blob}, {blob: 1, body: Model(b=rows)}
    return body, blob, rows, [1e-9, body, [blob, *rows]], *ordered


def values(seed, count):
    chance = Random(seed)
    made = [nested(chance, chance.randint(0, 3)) for _ in range(count)]
    deep: list[Any] = [0]
    for _ in range(101):  # The last is too deep.
        deep.append(chance.choice((lambda x: [x], lambda x: {"a": x}, lambda x: (x,), Packed))(deep[-1]))
    return [*made, [number(chance) for _ in range(5 * count)], *long(chance), *deep[-2:]]


def stored(value):
    """Return the value's stored text, and the text and the fingerprint of its decoded copy."""
    codec = JsonCodec()
    copy = codec.decode(data := codec.encode(value))
    return {"text": data.decode(), "again": codec.encode(copy).decode(), "fingerprint": fingerprint(copy)}


def forms_of(value):
    """Return what is stored and both fingerprints, or why each is refused."""
    forms = []
    for make in stored, fingerprint, partial(fingerprint, whole=True):
        try:
            forms.append(make(value))
        except EncodingError as error:
            forms.append([error.type_name, error.limit, error.path])
    return forms


def main():
    found = list(map(forms_of, values(*map(int, sys.argv[1:]))))
    json.dump([effectlog.__file__, found], sys.stdout)
