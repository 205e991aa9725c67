"""Parses a PostgreSQL URL into a DSN, a displayable address and effectlog's own options.

Parsing does no I/O. Passwords never appear in the displayable address or in error messages.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from urllib.parse import parse_qsl, unquote, urlencode, urlsplit, urlunsplit

from effectlog.errors import ConfigurationError

SCHEMES = ("postgresql", "postgres")
_SECRETS = frozenset({"password", "sslpassword"})
_POOLERS = {"transaction": True, "none": False}
_HOST = re.compile(r"^(\[[^\[\]]*\]|[^:\[\]]*)(:[0-9]*)?$")
_BEFORE_HOSTS_AFTER = re.compile(r"(\w+://(?:[^/?#]*@)?)([^/?#]*)([^?#]*)\??([^#]*)")
_SCHEMA_NAME = re.compile(r"^[a-z_][a-z0-9_]{0,47}$")


@dataclass(frozen=True, slots=True)
class PostgresUrl:
    """A parsed URL. ``pooled`` is None if the store has to detect a connection pooler itself."""

    dsn: str = field(repr=False)
    name: str
    pooled: bool | None
    several_hosts: bool
    secrets: tuple[str, ...] = field(repr=False)

    def hide(self, text: str) -> str:
        """Return the text with this URL's passwords redacted."""
        for secret in self.secrets:
            text = text.replace(secret, "***")
        return text.replace(self.dsn, self.name)


def parse_url(url: str) -> PostgresUrl:
    """Parse a ``postgresql://`` URL.

    ``?pooler=transaction`` declares a transaction pooler, and ``?pooler=none`` declares that there is none.
    By default the store detects a pooler. Other options use libpq's names and go to the driver. Raises
    ConfigurationError, without quoting the URL, for another scheme or a malformed URL.
    """
    try:
        parts = urlsplit(_with_ipv6_in_query(url))
    except ValueError:
        raise _malformed() from None
    password = parts.password
    options = parse_qsl(parts.query, keep_blank_values=True)
    if parts.scheme not in SCHEMES:
        raise ConfigurationError("a PostgreSQL store needs a URL such as postgresql://user@host:5432/db")
    rest = [(key, value) for key, value in options if key != "pooler"]
    secrets = [value for key, value in options if key in _SECRETS]
    secrets += [password, unquote(password)] if password else []
    hosts = parts.netloc.rpartition("@")[2] or dict(options).get("host", "")
    # If the URL was split at the wrong character, part of a password could be displayed as the address.
    misplaced = "@" in parts.path or parts.fragment or any("@" in key for key, _ in options)
    if misplaced or not all(_HOST.match(host) for host in parts.netloc.rpartition("@")[2].split(",")):
        raise _malformed()
    user = f"{parts.username}@" if parts.username else ""
    return PostgresUrl(
        dsn=urlunsplit(parts._replace(query=urlencode(rest))),
        name=f"postgresql://{user}{hosts}{parts.path}",
        pooled=_pooled(dict(options).get("pooler")),
        several_hosts="," in hosts,
        secrets=tuple(secret for secret in secrets if secret),
    )


def _with_ipv6_in_query(url: str) -> str:
    """Move a host list that contains an IPv6 address into the query string.

    asyncpg parses URLs with urllib, which accepts an IPv6 address only if it is the sole host.
    """
    found = _BEFORE_HOSTS_AFTER.fullmatch(url)
    if found is None:
        return url
    before, hosts, path, query = found.groups()
    if "," not in hosts or "[" not in hosts or not all(map(_HOST.match, hosts.split(","))):
        return url
    return f"{before}{path}?{urlencode({'host': hosts})}&{query}"


def _malformed() -> ConfigurationError:
    return ConfigurationError(
        "the PostgreSQL URL is malformed; write it as postgresql://user:password@host:5432/db, where / ? # @ "
        ": % and spaces in user and password are percent-encoded: urllib.parse.quote(password, safe='')"
    )


def _pooled(option: str | None) -> bool | None:
    if option is None:
        return None
    if option not in _POOLERS:
        raise ConfigurationError(f"the URL's pooler={option!r} is neither 'transaction' nor 'none'")
    return _POOLERS[option]


def checked_schema(schema: str) -> str:
    """Return the schema name, or raise ConfigurationError if it would need quoting."""
    if not _SCHEMA_NAME.match(schema):
        raise ConfigurationError(
            f"the PostgreSQL schema {schema!r} must be lower-case letters, digits and underscores, "
            f"48 characters at most"
        )
    return schema
