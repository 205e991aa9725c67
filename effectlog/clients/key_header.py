"""Determine the HTTP header that carries the current effect's operation id.

Invariant: outside an effect there is no operation id, and the client helpers leave requests unchanged.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from effectlog.context import current_request

if TYPE_CHECKING:
    from effectlog.contract import Destination


def key_header(default: str | None = None) -> tuple[str, str] | None:
    """Return the header name and the operation id, or ``None`` if no header should be sent.

    The effect's contract specifies the header name. ``default`` is used for effects without a contract.
    """
    request = current_request()
    if request is None:
        return None
    header = default if request.destination is None else _header_of(request.destination)
    return None if header is None else (header, request.operation_id)


def _header_of(contract: Destination) -> str | None:
    return contract.key_field if contract.key_in == "header" else None
