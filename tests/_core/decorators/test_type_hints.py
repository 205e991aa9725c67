"""Danger: a framework reads a decorated function's type hints, and gets those of the wrapper."""

from typing import get_type_hints

import pytest

from effectlog import durable_task, effect


@durable_task
def ship(order: str) -> int:
    return len(order)


@effect(key="pack:{order}")
def pack(order: str) -> int:
    return len(order)


class Shop:
    @durable_task
    @staticmethod
    def bill(order: str) -> int:
        return len(order)

    @effect(key="wrap:{order}")
    def wrap(self, order: str) -> int:
        return len(order)


@pytest.mark.parametrize(
    "function", [ship, ship.with_options(delay=1), pack, Shop.bill, Shop().wrap], ids=repr
)
def test_the_hints_are_those_of_the_function(function):
    assert get_type_hints(function) == {"order": str, "return": int}
    for wrapper in type(function).__mro__:
        if not wrapper.__module__.startswith(("wrapt", "_wrappers")):
            getattr(wrapper, "__annotations__", None)  # Python may store an empty dict in the class now.
    assert get_type_hints(function) == {"order": str, "return": int}


def test_hints_are_set_and_deleted_on_the_function():
    def label(order: str) -> None: ...

    wrapper = effect(key="label:{order}")(label)
    wrapper.__annotations__ = {"order": int}
    assert label.__annotations__ == {"order": int}
    del wrapper.__annotations__
    assert label.__annotations__ == {}
