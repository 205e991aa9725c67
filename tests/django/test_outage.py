"""Danger: a provider's outage holds every stored mail, or its pause hangs a view. See ``django_outage``."""

from pathlib import Path

import pytest
from support.mail_checks import CHECKS, check

OUTAGE = CHECKS.with_name("django_outage.py")
LONG = [pytest.mark.long, pytest.mark.timeout(900)]

pytestmark = pytest.mark.slow


@pytest.mark.gate_runs("unavailable-sqlite", "timeouts-postgres", "under_resend-sqlite")
@pytest.mark.parametrize("store", ["sqlite", "postgres"])
@pytest.mark.parametrize(
    "case",
    ["unavailable", "timeouts", "under_resend", "two_workers", pytest.param("long_backlog", marks=LONG)],
)
def test_the_outbox_gets_through_an_hour(
    tmp_path: Path, request: pytest.FixtureRequest, store: str, case: str
) -> None:
    on_postgres = {"POSTGRES": request.getfixturevalue("postgres_database")} if store == "postgres" else {}
    check(tmp_path, case, OUTAGE, **on_postgres)


def test_only_doubts_pause_and_only_the_outbox(tmp_path: Path) -> None:
    check(tmp_path, "not an_hour", OUTAGE)
