"""Danger: in a Django project, a message's advice sends a mail or a charge twice. See ``django_advice``."""

from pathlib import Path

import pytest
from support.mail_checks import CHECKS, check

pytestmark = pytest.mark.slow


@pytest.mark.gate_runs("hidden-sqlite")
@pytest.mark.parametrize("store", ["sqlite", "postgres"])
@pytest.mark.parametrize("keys", ["keys", "hidden"])
def test_obeying_does_no_harm(tmp_path: Path, request: pytest.FixtureRequest, store: str, keys: str) -> None:
    on_postgres = {"POSTGRES": request.getfixturevalue("postgres_database")} if store == "postgres" else {}
    check(tmp_path, f"[{keys}]", CHECKS.with_name("django_advice.py"), **on_postgres)
