"""The forms of values that one plain value describes: subclasses of builtins, paths, URLs and lazy text."""

from __future__ import annotations

import sys
from collections import OrderedDict
from collections.abc import Callable
from enum import Enum
from typing import Any

import msgspec

from effectlog.codec.classes import REGISTER, BadValueError, Form, is_record, type_name

# The builtin's own methods read and fill an instance, because a subclass may override any of them.
_CONTENT: dict[type, Callable[[Any], Any]] = {
    str: str.__str__,
    int: int.__int__,
    float: float.__float__,
    bytes: bytes.__bytes__,
    list: list.copy,
    OrderedDict: lambda value: dict(OrderedDict.items(value)),
    dict: lambda value: dict(dict.items(value)),
}
_IMMUTABLE_TYPE = 1 << 8
"""The flag of a class that is written in C, and so may have state that Python can't see."""


def subclass_form(cls: type) -> Form | None:
    """Return the form of a subclass of a builtin, or None for any other class."""
    base: Any = next((base for base in _CONTENT if issubclass(cls, base)), None)
    if base in (None, cls) or issubclass(cls, Enum) or is_record(cls) or hasattr(cls, "get_secret_value"):
        return None
    if any(own.__flags__ & _IMMUTABLE_TYPE for own in cls.__mro__ if own not in base.__mro__):
        return None

    def encode(value: Any) -> Any:
        if object.__getstate__(value) is not None:
            reason = (
                f"it has attributes that a plain {base.__name__} lacks: pass its content alone, or {REGISTER}"
            )
            raise BadValueError(reason, type_name(cls))
        return _CONTENT[base](value)

    def decode(cls: Any, stored: Any) -> Any:
        value = base.__new__(cls, stored)  # The content has been through the class's constructor already.
        if base is list:
            list.extend(value, stored)
        elif issubclass(base, dict):
            for key, part in stored.items():
                base.__setitem__(value, key, part)
        return value

    def parse(cls: Any, given: Any) -> Any:
        # The constructor may check a person's answer.
        return cls(msgspec.convert(given, dict if base is OrderedDict else base))

    return Form(encode, decode, parse=parse, lossless=True)


def _as_text(value: Any) -> str:
    if type(value)(text := str(value)) != value:
        raise BadValueError(
            f"its text doesn't restore it: use `str(...)`, or {REGISTER}", type_name(type(value))
        )
    return text


TEXT = Form(_as_text, lambda cls, text: cls(msgspec.convert(text, str)), lossless=True)
"""For paths and URLs."""
TEXT_WITH_CODE = Form(lambda text: [str.__str__(text), text.code], lambda cls, own: cls(*own), lossless=True)
"""For the messages in the errors of Django REST framework, without which its views can't answer."""


def _translated(value: Any) -> str:
    # Until it gets its number, the result of ``ngettext_lazy`` is true but has no text.
    if not hasattr(value, "casefold") or (not (text := str(value)) and value):
        raise BadValueError("it is lazy and has no text yet: use the value that it stands for", "lazy object")
    return text


def _untranslated(value: Any) -> str:
    """Return the text in no language, because the next attempt may run in another than this one."""
    text, translation = _translated(value), sys.modules.get("django.utils.translation")
    conf = sys.modules.get("django.conf")
    if translation is None or conf is None or not conf.settings.configured:
        return text
    with translation.override(None):
        return str(value)


LAZY_TEXT = Form(_translated, fingerprint=_untranslated)
