"""A value that is not what an annotation declares is taken for it, or one that is leaves the check
refused."""

from __future__ import annotations

import typing
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from typing import (
    Annotated,
    Any,
    Literal,
    NamedTuple,
    NewType,
    NotRequired,
    Protocol,
    TypedDict,
)

import msgspec
import pydantic
import pytest

from effectlog.codec import declared, misfit

Cents = NewType("Cents", int)


class Colour(Enum):
    RED = "red"


@dataclass
class Charge:
    id: str
    parts: list[int]


@dataclass
class Box[T]:
    inner: T


class Point(NamedTuple):
    x: int
    y: int


class Model(pydantic.BaseModel):
    id: int


class Record(msgspec.Struct):
    id: int


class Row(TypedDict):
    id: str
    note: NotRequired[int]


class Named(Protocol):
    name: str


FITS: list[tuple[Any, Any]] = [
    *((value, Any) for value in (1, None, "a", [])),
    *(
        (1, kind)
        for kind in (
            int,
            float,
            complex,
            object,
            Cents,
            int | str,
            int | None,
            Literal[1, 2],
            *Box.__type_params__,
        )
    ),
    *((True, kind) for kind in (bool, int)),
    *((None, kind) for kind in (None, int | None, type(None))),
    ("a", Annotated[str, "a note"]),
    ("a", "str"),
    ("a", "Unknown | None"),
    (Decimal(1), Decimal),
    (datetime(2026, 12, 1), date),  # noqa: DTZ001
    (Colour.RED, Colour),
    (Charge("a", [1]), Charge),
    (Charge("a", [1]), Named),
    (Box("a"), Box[str]),
    (Point(1, 2), Point),
    (Point(1, 2), tuple[int, int]),
    (Model(id=1), Model),
    (Record(1), Record),
    ({"id": "a"}, Row),
    ({"id": "a", "note": 1, "more": None}, Row),
    ([1, 2], list[int]),
    ([1, 2], list),
    ([1, None], list[int | None]),
    ([1, 2], Sequence[float]),
    ([1, 2], Iterable[int]),
    ((1, 2, 3), tuple[int, ...]),
    ((1, "a"), tuple[int, str]),
    ((), tuple[int, ...]),
    ({1}, set[int]),
    ({"a": [1]}, dict[str, list[int]]),
    ({"a": 1}, Mapping[str, object]),
    ("abc", Sequence[str]),
    ([len], list[typing.Callable[..., Any]]),
]

MISFITS: list[tuple[Any, Any, str]] = [
    ("a", int, "a str"),
    (1, str, "an int"),
    (1.0, int, "a float"),
    (None, int, "None"),
    (1, None, "an int"),
    (1, bool, "an int"),
    (1, str | None, "an int"),
    ("b", Literal["a"], "a str"),
    (True, Literal[1], "a bool"),
    ("a", Cents, "a str"),
    ("a", Annotated[int, "a note"], "a str"),
    ("red", Colour, "a str"),
    ({"id": "a"}, Charge, "a dict"),
    (datetime(2026, 12, 1).date(), datetime, "a datetime.date"),  # noqa: DTZ001
    ([1, "a"], list[int], "a list whose [1] is a str"),
    ((1,), tuple[int, str], "a tuple"),
    ((1, 2), tuple[int, str], "a tuple whose [1] is an int"),
    ((1, "a"), tuple[int, ...], "a tuple whose [1] is a str"),
    ({"a": "b"}, dict[str, int], 'a dict whose ["a"] is a str'),
    ({1: "b"}, dict[str, str], "a dict whose key is an int"),
    ({"id": 1}, Row, 'a dict whose ["id"] is an int'),
    ({"note": 1}, Row, "a dict"),
    ([{"a": [None]}], list[dict[str, list[int]]], 'a list whose [0]["a"][0] is None'),
    ([1, "a"], list[int] | None, "a list whose [1] is a str"),
    (Point("a", 1), Point, f"a {__name__}.Point whose .x is a str"),  # type: ignore[arg-type]
    (Charge(1, []), Charge, f"a {__name__}.Charge whose .id is an int"),  # type: ignore[arg-type]
    (Charge("a", ["b"]), Charge | None, f"a {__name__}.Charge whose .parts[0] is a str"),  # type: ignore[list-item]
    (Model.model_construct(id="a"), Model, f"a {__name__}.Model whose .id is a str"),
    (Record("a"), Record, f"a {__name__}.Record whose .id is a str"),  # type: ignore[arg-type]
]


@pytest.mark.parametrize(("value", "annotation"), FITS, ids=repr)
def test_what_fits_or_is_left_open_is_let_through(value: Any, annotation: Any) -> None:
    assert misfit(value, annotation) is None


@pytest.mark.parametrize(("value", "annotation", "found"), MISFITS, ids=repr)
def test_what_does_not_fit_is_named(value: Any, annotation: Any, found: str) -> None:
    assert misfit(value, annotation) == found


def test_a_declaration_is_shown_as_it_was_written() -> None:
    assert [declared(one) for one in (int, list[int], int | None)] == ["int", "list[int]", "int | None"]
