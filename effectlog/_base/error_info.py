"""Converts exceptions to stored text, and rebuilds an effect's final error from that text."""

from __future__ import annotations

import contextlib
import traceback
from types import GetSetDescriptorType, MemberDescriptorType
from typing import TYPE_CHECKING, Any, TypeVar, cast

from effectlog._base.internals.callers import user_frame_indexes
from effectlog._base.model import ErrorInfo
from effectlog._compat.earlier_paths import loaded
from effectlog.errors import EffectFailed, EffectLogError

if TYPE_CHECKING:
    from collections.abc import Iterator

E = TypeVar("E", bound=EffectLogError)

MESSAGE_LIMIT = 4_096
"""The maximum stored length of an error message, in characters."""
TRACEBACK_LIMIT = 16_384
"""The maximum stored length of a traceback, in characters. A longer traceback loses its beginning."""

_ORIGINAL = "The effect had failed with:"
_HEADINGS = (
    "Traceback (most recent call last):",
    "The above exception was the direct cause of the following exception:",
    "During handling of the above exception, another exception occurred:",
    "The task had failed with:",
    _ORIGINAL,
)
"""The headings that may start an unindented line in a traceback."""
_INDENT = "    "


def describe(error: BaseException) -> ErrorInfo:
    """Convert an exception to ``ErrorInfo``. Never raises, even if the exception's own methods do."""
    try:
        # Formatting parses code, and the GC may raise GeneratorExit while Python 3.11's parser is active.
        lines = "" if isinstance(error, GeneratorExit) else _traceback(error)[0]
    except Exception:
        lines = ""
    return ErrorInfo(
        type_name(type(error)), storable(text_of(error)[:MESSAGE_LIMIT]), storable(lines[-TRACEBACK_LIMIT:])
    )


def text_of(error: BaseException) -> str:
    """Return ``str(error)``, or a placeholder if ``__str__`` raises."""
    try:
        return str(error)
    except Exception:
        return f"<{type(error).__qualname__} whose text can't be made>"


def type_name(kind: type[BaseException]) -> str:
    """Return the dotted path under which an exception class is stored. Built-ins have no module prefix."""
    path = kind.__qualname__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__qualname__}"
    return storable(path)


def log_text(error: BaseException) -> str:
    """Format a traceback for logging, without effectlog's frames.

    Continuation lines of exception messages are indented, so that they can't be mistaken for log records.
    """
    try:
        lines, cause = _traceback(error)
    except Exception:
        lines, cause = f"{type_name(type(error))}: {text_of(error)}", [error]
    own = {" ", *_HEADINGS}
    for one in cause:
        own |= {type(one).__qualname__, type_name(type(one)), str(vars(one).get("type_name") or " ")}
    first, *more = lines.rstrip("\n").split("\n")
    known = tuple(own)
    return "\n".join(
        [first, *(line if not line or line.startswith(known) else _INDENT + line for line in more)]
    )


def _traceback(error: BaseException) -> tuple[str, list[BaseException]]:
    """Return the formatted traceback, without effectlog's calling frames, and the exceptions it includes."""
    shown = traceback.TracebackException.from_exception(error)
    chain = list(_chain(shown, error))
    for part, cause in chain:
        part.stack[:] = [
            part.stack[i] for i in user_frame_indexes([frame.filename for frame in part.stack], cause)
        ]
    original = error.__dict__.get("traceback") if isinstance(error, EffectFailed) else None
    text = "".join(shown.format(chain=not original))
    if original:
        # Append the original traceback last, where readers look. A replayed error has no ``__cause__``.
        text = f"{text}\n{_ORIGINAL}\n\n{original}"
    return text, [cause for _, cause in chain]


def _chain(
    shown: traceback.TracebackException, error: BaseException
) -> Iterator[tuple[traceback.TracebackException, BaseException]]:
    """Yield the error and its causes, contexts and group members, each with its ``TracebackException``."""
    left: list[tuple[Any, Any]] = [(shown, error)]
    while left:
        part, cause = left.pop()
        if part is None or cause is None:
            continue
        yield part, cause
        left += [(part.__cause__, cause.__cause__), (part.__context__, cause.__context__)]
        left += zip(part.exceptions or (), getattr(cause, "exceptions", ()), strict=False)


def with_causes(error: BaseException) -> list[BaseException]:
    """Return the error, and all errors that it wraps or follows."""
    seen: dict[int, BaseException] = {}
    left: list[BaseException | None] = [error]
    while left:
        if (one := left.pop()) is not None and id(one) not in seen:
            seen[id(one)] = one
            left += one.__cause__, one.__context__
            left += one.exceptions if isinstance(one, BaseExceptionGroup) else ()
    return list(seen.values())


def storable(text: str) -> str:
    """Escape NULs and lone surrogates, so that every store accepts the text."""
    return text.encode("utf-8", "backslashreplace").decode("utf-8").replace("\x00", "\\x00")


def declared_failure(
    error: ErrorInfo, declared: tuple[type[BaseException], ...], run_id: str, effect_key: str
) -> EffectFailed:
    """Build the exception for a permanent failure: both an ``EffectFailed`` and the declared type."""
    fields = {
        "run_id": run_id,
        "effect_key": effect_key,
        "type_name": error.type,
        "message": error.message,
        "traceback": error.traceback,
    }
    kind = _declared_type(error.type, declared)
    return with_second_type(EffectFailed(error.message, **fields), kind, named=kind)


def _declared_type(name: str, declared: tuple[type[BaseException], ...]) -> type[BaseException]:
    for base in declared:
        for kind in (base, *_subclasses(base)):
            if name in (kind.__qualname__, f"{kind.__module__}.{kind.__qualname__}"):
                return kind
    # The classes in effectlog.clients.failures match errors through ``issubclass``, without real subclasses.
    recognised = _imported_type(name)
    if recognised is not None and issubclass(recognised, declared):
        return recognised
    return declared[0] if declared else Exception


def _imported_type(name: str) -> type[BaseException] | None:
    """Return the named exception class if its module is already imported. Never triggers an import."""
    module, _, found = name.rpartition(".")
    kind = getattr(loaded(module), "__dict__", {}).get(found)
    return kind if isinstance(kind, type) and issubclass(kind, BaseException) else None


def _subclasses(base: type[BaseException]) -> Iterator[type[BaseException]]:
    for kind in type.__subclasses__(base):
        yield kind
        yield from _subclasses(kind)


# --- errors that inherit from two types --------------------------------------------------------


def with_second_type(
    ours: E, kind: type[BaseException], *, named: type[BaseException], original: BaseException | None = None
) -> E:
    """Return a copy of ``ours`` that ``except kind`` also catches. Its class takes the name of ``named``.

    The ``__init__`` and ``__new__`` of ``kind`` are bypassed, because their arguments are unknown. The copy
    takes the arguments and attributes of ``original``, if given. If Python can't combine the two classes, the
    next base class of ``kind`` is tried. The copy pickles as ``ours``, because the combined class exists only
    in this process.
    """
    for above in kind.__mro__:
        if isinstance(ours, above):
            break
        with contextlib.suppress(Exception):  # Subclassing an arbitrary type can raise any error.
            return _joined(ours, above, named, original)
    return ours


def _joined(ours: E, kind: type[BaseException], named: type[BaseException], original: Any) -> E:
    text, reduced = str(ours), ours.__reduce__()
    members = {
        "__module__": named.__module__,
        "__str__": lambda _: text,
        "__repr__": lambda _: f"{named.__name__}({text!r})",
        "__reduce__": lambda _: reduced,
    }
    joined: Any = type(named.__name__, (type(ours), kind), members)
    if issubclass(joined, BaseExceptionGroup):
        error: Any = BaseExceptionGroup.__new__(joined, text, getattr(original, "exceptions", [ours]))
    else:
        error = _bare(joined, text)
    if original is not None:
        _copy_state(error, original)
    error.__dict__.update(vars(ours))
    return cast("E", error)


def _bare(kind: Any, text: str) -> BaseException:
    # Built-in ``__new__`` methods accept any arguments. Find one that matches this class's memory layout.
    for own in kind.__mro__:
        if own.__module__ == "builtins":
            with contextlib.suppress(TypeError):
                return cast("BaseException", own.__new__(kind, text))
    raise TypeError(f"can't create an instance of {kind}")


def _copy_state(error: BaseException, original: BaseException) -> None:
    """Copy the arguments, slots (such as ``errno``) and attributes of ``original`` to ``error``."""
    for kind in type(original).__mro__:
        for slot in vars(kind).values():
            if isinstance(slot, MemberDescriptorType | GetSetDescriptorType) and slot.__name__[:2] != "__":
                with contextlib.suppress(Exception):  # The slot may be unset or read-only.
                    slot.__set__(error, slot.__get__(original))
    held = {name: value for name, value in vars(original).items() if name != "__notes__"}
    error.__dict__.update(held)
