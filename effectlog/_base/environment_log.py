"""The log that a call without an open log opens for ``EFFECTLOG_STORE``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

logs: dict[str, Any] = {}
"""By store. A log that the program opens itself takes precedence."""
open_log: Callable[[str], Any]
"""Returns the open log of a store. The package sets it, because the core can't import the layer above."""
