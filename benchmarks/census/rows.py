"""What the census measures, and the values that every system is given."""

import dataclasses
import json
from collections.abc import Callable
from typing import Any, NamedTuple

import pydantic

KB, MB = 1_000, 1_000_000
PAUSE = 0.01
"""Seconds of a sleep, and that a sender takes to answer."""
KEYS = 4
"""Ordered runs are spread over so many keys."""


class Row(NamedTuple):
    title: str
    sizes: tuple[int, ...]
    """A small size, the row's own, and ten times that."""
    work: str
    """The function of each system's module that returns the `Case`."""
    kind: str | None = None
    """Which of the `KINDS` it passes. The sizes are then bytes of JSON."""
    each: bool = False
    """Whether the figure is divided by the size."""
    beside: str | None = "dbos"
    alone: bool = False
    """Whether it needs a new process and an empty store."""
    memory: bool = False


class Case(NamedTuple):
    call: Callable[[str], object]
    """Does the work once, with a key that has not been used."""
    expected: object


_VALUE, _LARGE, _FEW, _MANY = (KB, 100 * KB, MB), (KB, 5 * MB, 50 * MB), (1, 10, 100), (4, 40, 400)
_CHAT = (4, 400, 4000)
ROWS = {
    "pydantic_argument": Row("a pydantic argument", _VALUE, "argument", "pydantic"),
    "dataclass_argument": Row("a dataclass argument", _VALUE, "argument", "dataclass"),
    "dict_argument": Row("a dict argument", _VALUE, "argument", "dict"),
    "non_ascii_argument": Row("the same with non-ASCII text", _VALUE, "argument", "non_ascii"),
    "pydantic_result": Row("a pydantic result", _VALUE, "result", "pydantic"),
    "dataclass_result": Row("a dataclass result", _VALUE, "result", "dataclass"),
    "repeat": Row("a repeat of a finished call with a dict", _VALUE, "repeat", "dict"),
    "effects": Row("effects in sequence, each", _MANY, "effects", each=True),
    "children_in_turn": Row("children awaited in turn, each", _MANY, "children_in_turn", each=True),
    "children_at_once": Row("children awaited at once, each", _MANY, "children_at_once", each=True),
    "effect_retries": Row("retries of an effect, each", _FEW, "effect_retries", each=True),
    "task_retries": Row("retries of a task, each", _FEW, "task_retries", each=True, beside=None),
    "sleeps": Row("sleeps of a run, each", _FEW, "sleeps", each=True),
    "signals": Row("signals to a run, each", _FEW, "signals", each=True),
    "approvals": Row("approvals of a run, each", _FEW, "approvals", each=True),
    "record": Row("reading a run with so many effects", _MANY, "record"),
    "listing": Row("listing so many runs", _MANY, "listing", alone=True),
    "ordered": Row(f"ordered runs on {KEYS} keys, each", _MANY, "ordered", each=True, alone=True),
    "command_help": Row("the command, `--help`", (1,), "command_help"),
    "command_runs": Row("the command, listing so many runs", (10,), "command_runs"),
    "agent": Row(
        "an agent's turn after so many messages, beside the bare agent", _CHAT, "agent", beside="bare"
    ),
    "agent_argument": Row(
        "the same with the messages as an argument", _CHAT, "agent_argument", beside="bare"
    ),
    "dict_result": Row("a dict result", _LARGE, "result", "dict"),
    "text_argument": Row("a text argument", _LARGE, "argument", "text"),
    "bytes_argument": Row("a bytes argument", _LARGE, "argument", "bytes"),
    "text_memory": Row("MB of memory for a text argument", (50 * MB,), "argument", "text", memory=True),
    "bytes_memory": Row("MB of memory for a bytes argument", (50 * MB,), "argument", "bytes", memory=True),
}


class Line(pydantic.BaseModel):
    sku: str
    title: str
    quantity: int
    price: float
    note: str | None
    tags: list[str]


class Order(pydantic.BaseModel):
    number: int
    customer: str
    lines: list[Line]


@dataclasses.dataclass
class PlainLine:
    sku: str
    title: str
    quantity: int
    price: float
    note: str | None
    tags: list[str]


@dataclasses.dataclass
class PlainOrder:
    number: int
    customer: str
    lines: list[PlainLine]


def _order(size: int, title: str = "Desk lamp with a brass foot") -> dict[str, Any]:
    def line(number: int) -> dict[str, Any]:
        return {
            "sku": f"SKU-{number:07}",
            "title": f"{title}, model {number}",
            "quantity": 1 + number % 7,
            "price": (199 + 37 * number % 20_000) / 100,
            "note": None if number % 3 else f"Gift wrap {number}",
            "tags": [f"aisle-{number % 40}", f"batch-{number % 900}"],
        }

    width = len(json.dumps(line(100), separators=(",", ":"), ensure_ascii=False).encode())
    return {"number": 42, "customer": "Ann Example", "lines": [*map(line, range(max(1, size // width)))]}


def _plain_order(size: int) -> PlainOrder:
    order = _order(size)
    return PlainOrder(**order | {"lines": [PlainLine(**line) for line in order["lines"]]})


class Kind(NamedTuple):
    annotation: Any
    make: Callable[[int], Any]
    length: Callable[[Any], int]
    """What an effect returns to show that it has received the value."""


_SENTENCE = "Your order has left our warehouse, and is on its way.\n"
KINDS = {
    "pydantic": Kind(Order, lambda size: Order(**_order(size)), lambda order: len(order.lines)),
    "dataclass": Kind(PlainOrder, _plain_order, lambda order: len(order.lines)),
    "dict": Kind(dict[str, Any], _order, lambda order: len(order["lines"])),
    "non_ascii": Kind(
        dict[str, Any],
        lambda size: _order(size, "Lampe für Büros, 真鍮の台"),
        lambda order: len(order["lines"]),
    ),
    "text": Kind(str, lambda size: _SENTENCE * (size // len(_SENTENCE)), len),
    "bytes": Kind(bytes, lambda size: bytes(range(250)) * (size // 250), len),
}
