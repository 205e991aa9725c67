"""The store's address, from the settings of Django's default database."""

import os
import re
from typing import Any
from urllib.parse import quote, urlencode

from django.db import connection

from effectlog import ConfigurationError
from effectlog.store.postgres_url import KEYWORDS, DerivedUrl


def default_database(given: dict[str, Any]) -> Any:
    if connection.vendor == "sqlite":
        if re.search(r"(?i)journal_mode\s*=\W*(?!wal)\w", given["OPTIONS"].get("init_command", "")):
            raise ConfigurationError(  # Each new connection of Django's would fail to leave WAL mode.
                "the database's init_command turns off WAL mode, which effectlog needs, so no store was opened; "
                "name another file in EFFECTLOG['STORE']"
            )
        # A file with the URI as its name may hold runs, which must still be found.
        if re.match(r"file:(?!//[^?]*$)", name := str(given["NAME"])) and not os.path.lexists(name):
            raise ConfigurationError(
                "the database's NAME is a file: URI, which effectlog can't share, so no store was opened; "
                "name another file in EFFECTLOG['STORE']"
            )
        return given["NAME"]
    if connection.vendor != "postgresql":
        raise ConfigurationError(f"effectlog can't store runs in {connection.vendor}; set EFFECTLOG['STORE']")
    # The order is Django's: OPTIONS override NAME, and the other settings override OPTIONS.
    query = {"dbname": "postgres" if given["NAME"] is None else given["NAME"]}
    query |= {k: v for k, v in given["OPTIONS"].items() if k in {*KEYWORDS, "requiressl"}}
    query |= {key.lower(): given[key] for key in ("USER", "PASSWORD", "HOST", "PORT") if given[key]}
    query["role"] = given["OPTIONS"].get("assume_role")
    query = {key: value for key, value in query.items() if value not in (None, "")}
    url = DerivedUrl(f"postgresql://?{urlencode(query, quote_via=quote)}")
    url.earlier = _earlier_url(given)
    return url


def _earlier_url(given: dict[str, Any]) -> str:
    user, host, name = (quote(given[key] or "", safe="") for key in ("USER", "HOST", "NAME"))
    query = {k: v for k, v in given["OPTIONS"].items() if k.startswith(("ssl", "service", "passfile"))}
    query |= {key.lower(): given[key] for key in ("PASSWORD", "PORT") if given[key]}
    address = host and f"{host}:{given['PORT']}".rstrip(":")
    return f"postgresql://{user}@{address}/{name}?{urlencode(query, quote_via=quote)}"
