"""Finds what this build has lost since a release, or takes in fewer ways."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from itertools import zip_longest
from typing import Any

CALLS = ("(", "async (")


def narrower(before: Any, now: Any, where: str = "") -> Iterator[str]:
    """All that ``before`` has must be in ``now``: keys, members of lists, values, ways to call."""
    match before, now:
        case dict(), dict():
            for key, value in before.items():
                inside = f"{where}: {key}" if where else str(key)
                if key in now:
                    yield from narrower(value, now[key], inside)
                else:
                    yield f"{inside} is gone"
        case list(), list():
            yield from (f"{where}: {value} is gone" for value in before if value not in now)
        case str(), str() if before.startswith(CALLS) and now.startswith(CALLS):
            yield from (f"{where}: {why}" for why in refused_calls(before, now))
        case _:
            if before != now:
                yield f"{where} was {before!r}, and is {now!r}"


def refused_calls(before: str, now: str) -> Iterator[str]:
    """Why a call that fitted the first signature fails, or means something else, with the second."""
    if before.startswith("async ") != now.startswith("async "):
        yield "was async, and no longer is" if before.startswith("async ") else "was not async, and is"
    old, new = arguments(before), arguments(now)
    places, new_places = ([a.arg for a in one.posonlyargs + one.args] for one in (old, new))
    nameless = dict(zip(new_places, places[: len(old.posonlyargs)], strict=False))
    for name, there in zip_longest(places, new_places[: len(places)]):
        if there is None and not new.vararg:
            yield f"{name} can't be given by position"
        elif there not in (None, name, *nameless):
            yield f"{name} has another position"
    keywords = {a.arg for a in new.args + new.kwonlyargs}
    for name in (a.arg for a in old.args + old.kwonlyargs):
        if name not in keywords and not new.kwarg:
            yield f"{name}= is gone"
    if old.vararg and not new.vararg:
        yield f"*{old.vararg.arg} is gone"
    if old.kwarg and not new.kwarg:
        yield f"**{old.kwarg.arg} is gone"
    needed = required(old)
    yield from (f"{name} has to be given" for name in required(new) if nameless.get(name, name) not in needed)


def arguments(signature: str) -> ast.arguments:
    tree = ast.parse(f"lambda {signature[signature.index('(') + 1 : -1]}: 0", mode="eval").body
    assert isinstance(tree, ast.Lambda)
    return tree.args


def required(parameters: ast.arguments) -> list[str]:
    places = parameters.posonlyargs + parameters.args
    without = [None] * (len(places) - len(parameters.defaults))
    defaults = [*without, *parameters.defaults, *parameters.kw_defaults]
    names = [parameter.arg for parameter in places + parameters.kwonlyargs]
    return [name for name, default in zip(names, defaults, strict=True) if default is None]
