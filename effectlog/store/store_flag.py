"""Builds the ``--store`` option for CLI commands that messages suggest."""

from __future__ import annotations

import os

from effectlog.errors import ConfigurationError
from effectlog.printable import shell_word
from effectlog.store.postgres_url import SCHEMES, parse_url
from effectlog.store.store_from_url import sqlite_path

_SQLITE = "sqlite:///"


def store_flag(name: str) -> str:
    """Return `` --store STORE`` for the named store, never including a password.

    Returns "" if ``EFFECTLOG_STORE`` names the store, or if the CLI can't open it (in-memory or custom).
    """
    if name.startswith(_SQLITE) and ":memory:" not in name:
        named = name.removeprefix(_SQLITE)
    elif name.partition("://")[0] in SCHEMES:
        named = name
    else:
        return ""
    return "" if _default() == named else f" --store {shell_word(named)}"


def _default() -> str | None:
    """Return the normalized name of the store in ``EFFECTLOG_STORE``."""
    given = os.environ.get("EFFECTLOG_STORE")
    try:
        path = sqlite_path(given) if given else ""
        return parse_url(given or "").name if path is None else path and os.path.realpath(path)
    except ConfigurationError:
        return None
