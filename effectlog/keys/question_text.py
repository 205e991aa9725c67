"""Renders an approval question, keeping argument values separate from the template's text.

Every argument that isn't shown in full is listed by name, so that the approver knows what will be sent.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from typing import TYPE_CHECKING, Any, NamedTuple

from effectlog.codec.classes import is_namedtuple, is_record, state_of
from effectlog.keys.template import Field, Template
from effectlog.printable import spelled_out

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable


MAX_TEXT_LENGTH = 2000
"""Maximum question length in characters. Longer text would go unread, so it is refused, never truncated."""


class Asked(NamedTuple):
    """The description of one call that is shown to the approver."""

    text: tuple[str, ...]
    """Alternating pieces of template text and argument values, starting with template text."""
    not_shown: tuple[str, ...]
    """The parameters that the text leaves out, or shows in part or in another form."""


class QuestionText(Template):
    """The template of an approval question. It can refer to the fingerprinted ``parameters``.

    The constructor raises ``KeyTemplateError`` if the template is empty or invalid.
    """

    noun = "approval text"

    def __init__(
        self, template: str, function: Callable[..., Any], parameters: Iterable[str], *, what: str
    ) -> None:
        super().__init__(function, what=what)
        self._names = tuple(parameters)
        if not isinstance(template, str) or not template.strip():
            raise self._error("approval= is the text that a person reads: give a template that is not empty")
        self._parts = tuple(self._parse(template, self._names))

    def render(self, arguments: Mapping[str, Any]) -> Asked:
        """Render the question for one call. An object is shown with all its fields.

        If the text gets too long or a class hides a field, the object's own string form is used and the
        argument is listed as not shown. Raises ``KeyTemplateError`` if a value has no stable text form or the
        text is still too long.
        """
        bare = {part.root for part in self._parts if isinstance(part, Field) and part.is_bare}
        texts = {name: _whole_text(arguments[name]) for name in bare}
        whole = {name: text for name, text in texts.items() if text is not None}
        text = self._text(arguments, whole)
        if sum(map(len, text)) > MAX_TEXT_LENGTH:
            whole = {name: shown for name, shown in whole.items() if shown == str(arguments[name])}
            text = self._text(arguments, whole)
        if (length := sum(map(len, text))) > MAX_TEXT_LENGTH:
            raise self._error(
                f"its approval text would have {length} characters, but a person can't check more "
                f"than {MAX_TEXT_LENGTH}; use fields that identify the values, such as {{order.id}}"
            )
        return Asked(text, tuple(name for name in self._names if name not in whole))

    def _text(self, arguments: Mapping[str, Any], whole: Mapping[str, str]) -> tuple[str, ...]:
        parts = [""]
        for part in self._parts:
            if isinstance(part, str):
                parts[-1] += part
                continue
            value = whole.get(part.root) if part.is_bare else None
            parts += [spelled_out(self._field(part, arguments) if value is None else value), ""]
        return tuple(parts)


class _HidesError(Exception):
    """A class omits a field from its string form. The field may be secret, and must not reach the store."""


def _whole_text(value: Any) -> str | None:
    """Return a storable value's full text, or None if a class hides a field. Equal values give equal text."""
    try:
        return str.__str__(value) if isinstance(value, str) else _text(value, str)
    except Exception:  # Includes a failing ``__str__``, which the template reports when it renders.
        return None


def _text(value: Any, shown: Callable[[Any], str] = repr) -> str:
    """Format a value. ``shown`` is the function Python would print it with: ``repr`` for nested values."""
    cls = type(value)
    if isinstance(value, str):
        return repr(str.__str__(value))  # Also gives the plain string of a string enum member.
    if isinstance(value, Enum):
        return f"{cls.__name__}.{value.name}"
    if is_namedtuple(cls):
        return _called(cls, zip(cls._fields, value, strict=True), shown(value))
    if is_record(cls):
        state = state_of(value)
        extra = [pair for given in state.undeclared.values() for pair in given.items()]
        return _called(cls, [*state.fields.items(), *extra], shown(value))
    if isinstance(value, Mapping):
        return "{" + ", ".join(sorted(f"{_text(key)}: {_text(part)}" for key, part in value.items())) + "}"
    if isinstance(value, set | frozenset):
        return "{" + ", ".join(sorted(map(_text, value))) + "}"
    if isinstance(value, list | tuple):
        texts = ", ".join(map(_text, value))
        return f"[{texts}]" if isinstance(value, list) else f"({texts})"
    return str(value)


def _called(cls: type, fields: Iterable[tuple[str, Any]], shown: str) -> str:
    texts = []
    for name, part in fields:
        if f"{name}={part!r}" not in shown:
            raise _HidesError
        texts.append(f"{name}={_text(part)}")
    return f"{cls.__name__}({', '.join(texts)})"
