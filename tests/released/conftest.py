"""Where tests let builds make a store."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from support.postgres_server import copied_database


@pytest.fixture(params=["sqlite", "postgres"])
def not_yet_made(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    """The address of a store that is to be made."""
    if request.param == "sqlite":
        yield str(tmp_path / "runs.db")
    else:
        with copied_database(request.getfixturevalue("postgres_url")) as url:
            yield url
