"""Validates an effect's ``approval=`` options, and renders the question for each call."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Mapping
from enum import Enum
from typing import Any, NamedTuple

from effectlog._base.printable import spelled_out
from effectlog._base.signatures import read_signature
from effectlog._base.validation import seconds
from effectlog._core.keys.template import Field, Template, is_whole
from effectlog.clock import Duration
from effectlog.codec import form_of
from effectlog.codec.classes import EXTRA, is_namedtuple, is_pydantic, is_record, state_of
from effectlog.codec.orm_rows import rows_in
from effectlog.errors import ConfigurationError


class Approval:
    """An effect's approval settings. Raises ConfigurationError if they are invalid.

    Args:
        text: the template of the question. It may refer to the fingerprinted parameters.
        condition: receives the call's arguments as keywords, and returns whether an approval is needed.
        within: the seconds until the question expires. An approval then stays valid equally long.
        function: the effect's function. Error messages refer to it by the name in ``owner``.
        parameters: the names of the function's parameters, except ``self`` and ``cls``.
        ignore: the parameters that are not fingerprinted.
    """

    def __init__(
        self,
        text: str,
        condition: Callable[..., bool] | None,
        within: Duration | None,
        *,
        function: Callable[..., Any],
        owner: str,
        parameters: Iterable[str],
        ignore: frozenset[str],
    ) -> None:
        names = list(parameters)
        shown = [name for name in names if name not in ignore]
        self._owner = owner
        self._text = QuestionText(text, function, shown, what=f"effect {owner}")
        self._condition = condition
        self.within = (
            None if within is None else seconds(within, f"effect {owner} (approval_within", positive=True)
        )
        if condition is not None:
            self._check_condition(condition, names)

    def asked(self, arguments: Mapping[str, Any]) -> Asked:
        """Render the question for one call. Raises KeyTemplateError if the template can't be filled in."""
        return self._text.render(arguments)

    def may_change(self, arguments: Mapping[str, Any]) -> bool:
        """Whether the question shows an argument, such as a row, that can change under one fingerprint."""
        return not all(is_whole(arguments[name]) for name in self._text.fields)

    def is_needed(self, arguments: Mapping[str, Any]) -> bool:
        """Whether this call needs an approval. Exceptions from ``approval_if`` propagate."""
        if self._condition is None:
            return True
        needed = self._condition(**arguments)
        if not isinstance(needed, bool):  # A forgotten 'return' must not skip the approval.
            raise ConfigurationError(
                f"effect {self._owner}: approval_if= returned {needed!r}; it must return True if the call "
                "needs an approval, and False otherwise"
            )
        return needed

    def _check_condition(self, condition: Any, names: list[str]) -> None:
        if not callable(condition) or inspect.iscoroutinefunction(condition):
            raise ConfigurationError(
                f"effect {self._owner}: approval_if={condition!r} must be a plain function (not async)"
            )
        try:
            read_signature(condition).bind(**dict.fromkeys(names))
        except TypeError as error:
            raise ConfigurationError(
                f"effect {self._owner}: approval_if= gets the arguments {', '.join(names)} by name, but "
                f"does not accept them: {error}; end its parameters with **_"
            ) from None
        except ValueError:
            pass  # Some builtins have no signature to inspect.


def needs_attempt(name: str, *, inside: bool) -> ConfigurationError:
    """Return the error for a call outside a task body, which would otherwise run without its approval."""
    where = "inside another effect" if inside else "outside any attempt"
    return ConfigurationError(
        f"effect {name} needs a person's approval but was called {where}, where approvals are unavailable: "
        "call it in the body of a durable task (in a thread of your own, use "
        "current_attempt().bind(function)). In a test, call its __wrapped__"
    )


def approval_of(
    text: str | None, condition: Callable[..., bool] | None, within: Duration | None, **about: Any
) -> Approval | None:
    """Return the ``Approval`` or None. Raise ConfigurationError if its options lack ``approval=``."""
    if text is not None:
        return Approval(text, condition, within, **about)
    for option, given in (("approval_if", condition), ("approval_within", within)):
        if given is not None:
            raise ConfigurationError(
                f"effect {about['owner']}: {option}= needs approval=, the text that a person reads"
            )
    return None


# --- The question's text ------------------------------------------------------------------------------------
# Every argument that isn't shown in full is listed by name, so that the approver knows what will be sent.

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
        self.fields = frozenset(part.root for part in self._parts if isinstance(part, Field))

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
                f"than {MAX_TEXT_LENGTH}; use fields that identify the values, such as {{order.id}}",
                limit="approval",
            )
        return Asked(
            text, tuple(name for name in self._names if name not in whole or rows_in(arguments[name]))
        )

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


def _text(value: Any, shown: Callable[[Any], str] = repr) -> str:  # noqa: PLR0911
    """Format a value. ``shown`` is the function Python would print it with: ``repr`` for nested values."""
    cls = type(value)
    if isinstance(value, str):
        return repr(str.__str__(value))  # Also gives the plain string of a string enum member.
    if isinstance(value, Enum):
        return f"{cls.__name__}.{value.name}"
    if is_namedtuple(cls):
        return _called(cls, zip(cls._fields, value, strict=True), shown(value))
    if is_pydantic(cls) and form_of(cls):  # SQLModel's own text has the order in which fields were loaded.
        return _called(cls, [(name, getattr(value, name)) for name in cls.__pydantic_fields__], shown(value))
    if is_record(cls):
        state = state_of(value)
        return _called(cls, [*state.fields.items(), *(state.others.get(EXTRA) or {}).items()], shown(value))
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
