"""Validates an effect's approval options and renders the question for each call."""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any

from effectlog.errors import ConfigurationError
from effectlog.keys import QuestionText
from effectlog.validation import seconds

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from effectlog.clock import Duration
    from effectlog.keys import Asked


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
            inspect.signature(condition).bind(**dict.fromkeys(names))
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
