"""Finds the form in which a class is stored: the program's registration, or one that effectlog brings."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from importlib import import_module
from pathlib import PurePath
from typing import Any

from effectlog.codec import classes, http_responses, orm_rows, plain_like, stripe_objects
from effectlog.codec.classes import Form
from effectlog.codec.snapshots import snapshot

_LIBRARIES: tuple[tuple[str, Callable[[type], Form | None]], ...] = (
    ("django.db.models", orm_rows.django_form),
    ("sqlalchemy.orm", orm_rows.sqlalchemy_form),
)
"""A function is called only if the program has imported the module beside it."""

# Classes are named and not imported. The first table has their subclasses too.
_FAMILIES = {
    "stripe._stripe_object.StripeObject": stripe_objects.OBJECT,
    "django.utils.functional.Promise": plain_like.LAZY_TEXT,
    "rest_framework.exceptions.ErrorDetail": plain_like.TEXT_WITH_CODE,
    "rest_framework.utils.serializer_helpers.ReturnDict": classes.Form(dict),  # As the library pickles them.
    "rest_framework.utils.serializer_helpers.ReturnList": classes.Form(list),
    "pydantic.networks._BaseUrl": plain_like.TEXT,
    "pydantic.networks._BaseMultiHostUrl": plain_like.TEXT,
    "pydantic_core._pydantic_core.Url": plain_like.TEXT,
    "pydantic_core._pydantic_core.MultiHostUrl": plain_like.TEXT,
}
_RESPONSES = ("requests.models.Response", "httpx.Response", "httpx2.Response")

_LOADED_LATE = ("django.utils.safestring", "pydantic.networks")
"""Modules that their libraries load at first use. Decoding loads one if the program has its library."""

stored_classes: set[type] = set()
"""The classes whose instances this process has stored in a form that may leave something out."""


def form_of(cls: type) -> Form | None:
    """Return the form of ``cls``, or None if the codec stores it by itself or not at all."""
    return classes.registered_form(cls) or _own_form(cls)


@lru_cache(maxsize=1024)  # None stays right, because a library's classes don't exist before its import.
def _own_form(cls: type) -> Form | None:
    names = [classes.type_name(base) for base in cls.__mro__]
    if names[0] in _RESPONSES:
        return http_responses.RESPONSE
    if issubclass(cls, PurePath) and names[0].startswith("pathlib."):
        return plain_like.TEXT
    found = [*map(_FAMILIES.get, names), *(find(cls) for module, find in _LIBRARIES if module in sys.modules)]
    return next(filter(None, found), None) or plain_like.subclass_form(cls)


def stored_class(name: str, annotation: Any) -> type | None:
    """Return the class that is stored under ``name``, or None if this process lacks it."""
    if (cls := classes.known(name, annotation)) is not None:
        return cls
    module = "stripe" if name.startswith("stripe.") else name.partition(":")[0]
    if module in _LOADED_LATE and sys.modules.get(module.partition(".")[0]) is not None:
        import_module(module)
    is_stripe = module == "stripe" and sys.modules.get(module) is not None
    found = stripe_objects.find_class(name) if is_stripe else classes.known(name, annotation)
    return found if isinstance(found, type) else None


def readable(name: str, stored: Any) -> Any:
    """Return the part of a stored form that a person reads."""
    return stored[0] if name.startswith("stripe.") else stored


def content_of(value: Any) -> Any:
    """Return the readable part of the value's form, or ``NotImplemented``. Never raises or queries."""
    cls = type(value)
    with suppress(Exception):
        if (form := form_of(cls)) and not form.queries:
            return readable(cls.__module__, form.encode(value))
    return NotImplemented


def for_first_caller[T](value: T, copy: T) -> T:
    """Return ``value`` if a form may have left out any part of it, and otherwise its decoded ``copy``.

    The caller that made the value may need what was left out, such as an API key.
    """
    if not stored_classes or type(value) in classes.ATOMS or snapshot(value):
        return copy
    seen: dict[int, object] = {}  # It holds the parts, so that their ids are not reused.
    waiting: list[Any] = [value]
    while waiting:
        part = waiting.pop()
        cls = type(part)
        if cls in stored_classes:
            return value
        if cls in classes.ATOMS or id(part) in seen:
            continue
        seen[id(part)] = part
        if issubclass(cls, dict):
            waiting += (*part, *part.values())
        elif issubclass(cls, (list, tuple, set, frozenset)):
            waiting += part
        elif classes.is_record(cls):
            with suppress(classes.BadValueError):  # A custom codec has stored it.
                state = classes.state_of(part)
                waiting += (state.fields, state.others)
    return copy
