"""Finds a built-in contract by its unique name."""

from __future__ import annotations

from typing import Final

from effectlog.contract import Destination
from effectlog.destinations import messaging, payments
from effectlog.errors import ConfigurationError

ALL: Final[tuple[Destination, ...]] = tuple(
    value
    for module in (payments, messaging)
    for value in vars(module).values()
    if isinstance(value, Destination)
)
"""Every built-in contract."""

_BY_NAME: Final = {contract.name: contract for contract in ALL}


def by_name(name: str) -> Destination:
    """Return the built-in contract with this name, as in ``by_name("stripe/v1")``.

    Raises ConfigurationError, listing all valid names, if no contract has this name.
    """
    if name not in _BY_NAME:
        raise ConfigurationError(
            f"There is no built-in destination {name!r}. Choose from: {', '.join(sorted(_BY_NAME))}. For "
            "any other system, define a contract with Destination(name, …).",
            destination=name,
        )
    return _BY_NAME[name]
