"""Danger: a registered class or a subclass of a builtin comes back as something else, or loses state."""

from __future__ import annotations

import base64
import collections
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path, PureWindowsPath
from typing import Any

import pytest
from codec_samples import DictKind, Item, ListKind, NumberKind, TextKind

from effectlog._core.keys.identity import fingerprints
from effectlog._core.runs.records import jsonable
from effectlog.codec import (
    JsonCodec,
    StoredValue,
    classes,
    convert,
    decode_to_show,
    fingerprint,
    for_first_caller,
    register,
)
from effectlog.codec.convert import plain
from effectlog.errors import DecodingError, EncodingError

codec = JsonCodec()


class Price:
    def __init__(self, amount: Decimal) -> None:
        self.amount = amount


class Discount(Price):
    pass


@dataclass
class Tax:
    rate: Decimal


class Shouted(str):
    __slots__ = ()

    def __new__(cls, text: str) -> Any:
        return super().__new__(cls, f"{text}!")

    def __str__(self) -> str:
        return "other"


class Doubling(dict):
    def __setitem__(self, key: str, value: int) -> None:
        super().__setitem__(key, 2 * value)


class Ordered(collections.OrderedDict):
    pass


class Ratio(float):
    pass


class Blob(bytes):
    pass


class Slotted(str):
    __slots__ = ("language",)


class Grouped(collections.defaultdict):
    pass


class Wrapping:
    def encode(self, value: object) -> bytes:
        return base64.b64encode(codec.encode(value))

    def decode(self, data: bytes, annotation: Any = None) -> Any:
        return codec.decode(base64.b64decode(data), annotation)


def price_of(amount: Decimal) -> Price:
    return Price(amount)


@pytest.fixture(autouse=True)
def own_registrations(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(classes, "_registered", {})
    monkeypatch.setattr(classes, "_forms", {})


def register_price() -> None:
    register(Price, encode=lambda price: price.amount, decode=price_of)


def test_the_cure_that_a_refusal_names_works() -> None:
    with pytest.raises(EncodingError, match=r"register\(cls, encode=…, decode=…\)"):
        codec.encode(Price(Decimal("1.10")))
    register_price()
    (copy,) = codec.decode(codec.encode([Price(Decimal("1.10"))]))
    assert (type(copy), repr(copy.amount)) == (Price, "Decimal('1.10')")
    assert fingerprint(copy) == fingerprint(Price(Decimal("1.10")))
    assert fingerprint(copy) not in (fingerprint(Price(Decimal(2))), fingerprint(Decimal("1.10")))


def test_a_subclass_is_taken_only_if_decode_learns_its_class() -> None:
    register_price()
    with pytest.raises(EncodingError, match="Discount"):
        codec.encode(Discount(Decimal(1)))
    register(
        Price, encode=lambda price: price.amount, decode=lambda cls, amount: cls(amount), subclasses=True
    )
    assert type(codec.decode(codec.encode(Discount(Decimal(1))))) is Discount


def test_a_registration_that_could_not_work_is_refused() -> None:
    with pytest.raises(TypeError, match="both"):
        register(Price, encode=str)
    with pytest.raises(TypeError, match="is fixed"):
        register(Decimal, encode=str, decode=Decimal)


def test_a_dataclass_that_was_stored_before_its_registration_stays_readable() -> None:
    earlier = codec.encode(Tax(Decimal(7)))
    register(Tax, encode=lambda tax: str(tax.rate), decode=lambda rate: Tax(Decimal(rate)))
    assert codec.decode(earlier) == codec.decode(codec.encode(Tax(Decimal(7)))) == Tax(Decimal(7))
    assert convert(["7"], list[Tax]) == convert([{"rate": "7"}], list[Tax]) == [Tax(Decimal(7))]


def test_errors_of_encode_and_decode_are_the_codecs_and_do_not_mean_damage() -> None:
    register(Price, encode=lambda price: 1 / price.amount, decode=lambda stored: stored["amount"])
    with pytest.raises(EncodingError, match=r"result\[0\] of type .*Price.*ZeroDivisionError"):
        codec.encode([Price(0)])
    with pytest.raises(DecodingError, match="TypeError") as caught:
        codec.decode(codec.encode(Price(1)))
    assert (caught.value.damaged, caught.value.unknown_tag) == (False, False)


def test_an_encode_that_returns_its_argument_ends() -> None:
    register(Price, encode=lambda price: price, decode=price_of)
    with pytest.raises(EncodingError, match="contains itself"):
        codec.encode(Price(Decimal(1)))


@pytest.mark.parametrize(
    "stored",
    [
        b'[{"!":"later"}]',
        b'{"!":"custom","c":"antigravity:Price","v":1}',
        b'{"!":"custom","c":"builtins:range","v":1}',
    ],
)
def test_what_another_process_may_know_is_an_unknown_tag(stored: bytes) -> None:
    with pytest.raises(DecodingError) as caught:
        codec.decode(stored)
    assert (caught.value.damaged, caught.value.unknown_tag) == (False, True)


def test_a_process_without_the_registration_still_shows_the_value() -> None:
    register_price()
    stored = Wrapping().encode({"price": Price(Decimal(1)), "n": 2})
    assert jsonable(decode_to_show(Wrapping(), stored)) == {"price": "1", "n": 2}
    classes._forms.clear()
    shown = decode_to_show(Wrapping(), stored)
    assert shown["price"] == StoredValue(f"{__name__}:Price", Decimal(1))
    assert jsonable(shown) == {"price": "1", "n": 2}


def test_the_first_caller_gets_the_original_only_if_a_form_may_have_lost_something() -> None:
    register_price()
    wrapping = Wrapping()
    price = Price(Decimal(1))
    for value in (price, {"a": [(price,)]}, Item("a", price), {price: 1}, DictKind(a=price)):
        assert for_first_caller(value, wrapping.decode(wrapping.encode(value))) is value
    for value in ({"a": [1]}, Item("a", Decimal(1)), [TextKind("a"), Path("a")]):
        copy = wrapping.decode(wrapping.encode(value))
        assert for_first_caller(value, copy) is copy


@pytest.mark.parametrize(
    "value",
    [
        TextKind("é"),
        NumberKind(2**70),
        Ratio(0.5),
        Blob(b"\xff"),
        ListKind([(1,)]),
        DictKind({1: TextKind("a")}),
        Ordered(b=1, a=2),
        Shouted("a"),
        Doubling(a=1),
        Path("/a/b"),
        PureWindowsPath("c:/a"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_value_comes_back_as_its_own_class_and_no_constructor_changes_it(value: Any) -> None:
    copy = codec.decode(codec.encode(value))
    assert (type(copy), copy, repr(copy)) == (type(value), value, repr(value))
    assert fingerprint(copy) == fingerprint(value)


def test_state_in_a_slot_or_in_a_c_class_is_never_dropped() -> None:
    text = Slotted("a")
    text.language = "de"
    for value in (text, Grouped(list)):
        with pytest.raises(EncodingError, match="register"):
            codec.encode(value)


def test_a_local_subclass_works_once_it_is_registered() -> None:
    class Local(str):
        __slots__ = ()

    with pytest.raises(EncodingError, match="register"):
        codec.encode(Local("a"))
    assert type(codec.decode(codec.encode(register(Local)("a")))) is Local


def test_plain_json_becomes_the_declared_class() -> None:
    register_price()
    assert repr(convert("1.10", Price | None).amount) == "Decimal('1.10')"
    assert convert({"a": ["x"]}, dict[str, list[Path]]) == {"a": [Path("x")]}
    assert type(convert("a", TextKind)) is TextKind
    assert type(convert({"a": 1}, DictKind)) is DictKind
    for wrong, annotation in ((1, TextKind), (1, Path), ("x", Price)):
        with pytest.raises(DecodingError):
            convert(wrong, annotation)


def test_a_signal_may_hold_such_values() -> None:
    assert plain({"text": TextKind("a"), "path": Path("b")}, "signal") == {"text": "a", "path": "b"}


def test_only_an_effect_is_told_to_ignore_an_argument() -> None:
    for can_ignore in (True, False):
        with pytest.raises(EncodingError, match="register") as caught:
            fingerprints({"a": object()}, frozenset(), owner="pay", can_ignore=can_ignore)
        assert ("ignore=" in str(caught.value)) is can_ignore
