"""Danger: a person says yes to a payment, and a part of it was neither in the text nor named as left out.

Or a question stores what a class keeps out of its objects' text.
"""

from __future__ import annotations

import enum
from collections import OrderedDict
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any, NamedTuple

import msgspec
import pydantic
import pytest

from effectlog._core.decorators.approvals import QuestionText
from effectlog.errors import KeyTemplateError


class Currency(enum.StrEnum):
    EURO = "EUR"


class Priority(enum.Enum):
    HIGH = 1

    def __str__(self) -> str:
        return "some priority"


@dataclass
class Transfer:
    iban: str
    cents: int


@dataclass
class Card:
    holder: str
    number: str = field(repr=False)


@dataclass
class Invoice:
    id: str
    transfers: list[Transfer]


@dataclass
class Account:
    iban: str

    def __str__(self) -> str:
        return f"account ending {self.iban[-2:]}"


class Fee(msgspec.Struct):
    cents: int


class Order(pydantic.BaseModel, extra="allow"):
    id: str
    total: Decimal


class Login(pydantic.BaseModel):
    name: str
    token: str = pydantic.Field(repr=False)


class Place(NamedTuple):
    town: str


class Door(NamedTuple):
    code: str

    def __repr__(self) -> str:
        return "a door"


def asked(value: Any, template: str = "Pay {value}?") -> tuple[str, tuple[str, ...]]:
    question = QuestionText(template, asked, ["value"], what="effect pay").render({"value": value})
    return question.text[1], question.not_shown


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ("DE1", "DE1"),
        (1999, "1999"),
        (None, "None"),
        (Decimal("19.90"), "19.90"),
        (Currency.EURO, "EUR"),
        (Priority.HIGH, "Priority.HIGH"),
        (Transfer("DE1", 700), "Transfer(iban='DE1', cents=700)"),
        (Invoice("7", [Transfer("D", 1)]), "Invoice(id='7', transfers=[Transfer(iban='D', cents=1)])"),
        ({"b": Fee(3), "a": (Place("Ulm"),)}, "{'a': (Place(town='Ulm')), 'b': Fee(cents=3)}"),
        (OrderedDict(b={"x"}, a=[Currency.EURO]), "{'a': ['EUR'], 'b': {'x'}}"),
        (Order(id="A", total=Decimal(5), tip=2), "Order(id='A', total=5, tip=2)"),  # type: ignore[call-arg]
    ],
    ids=lambda value: type(value).__name__,
)
def test_every_field_is_read(value: Any, text: str) -> None:
    assert asked(value) == (text, ())


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (Card("Ann", "4111"), "Card(holder='Ann')"),
        ([Card("Ann", "4111")], "[Card(holder='Ann')]"),
        (Account("DE42"), "account ending 42"),
        (Login(name="ann", token="4111"), "name='ann'"),
        ({"to": (Door("4111"),)}, "{'to': (a door,)}"),
    ],
    ids=["field", "nested", "text of its own", "model", "repr of its own"],
)
def test_what_a_class_hides_is_named_and_not_stored(value: Any, text: str) -> None:
    assert asked(value) == (text, ("value",))


def test_an_object_that_can_not_be_printed_is_named() -> None:
    with pytest.raises(KeyTemplateError, match=r"approval text can't be rendered: .* no attribute 'holder'"):
        asked(object.__new__(Card))


def test_what_is_too_long_to_read_whole_is_named_as_left_out() -> None:
    many = Order(id="A", total=Decimal(5), **{f"part{number}": number for number in range(175)})  # type: ignore[arg-type]
    assert asked(many) == (str(many), ("value",))


def test_a_part_or_another_form_is_named_as_left_out() -> None:
    for template, text in (
        ("Pay {value.iban}?", "DE1"),
        ("Pay {value!r}?", "Transfer(iban='DE1', cents=700)"),
    ):
        assert asked(Transfer("DE1", 700), template) == (text, ("value",))
