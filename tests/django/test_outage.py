"""Danger: a provider's outage holds every stored mail, or its pause hangs a view. See ``django_outage``."""

from pathlib import Path

import pytest
from support.mail_checks import CHECKS, check

OUTAGE = CHECKS.with_name("django_outage.py")
LONG = [pytest.mark.long, pytest.mark.timeout(900)]

pytestmark = pytest.mark.slow


@pytest.fixture(params=["sqlite", "postgres"])
def store(request: pytest.FixtureRequest) -> dict[str, str]:
    return {"POSTGRES": request.getfixturevalue("postgres_database")} if request.param == "postgres" else {}


@pytest.mark.gate_runs("sqlite-unavailable", "sqlite-under_resend")
@pytest.mark.parametrize(
    "case",
    ["unavailable", "timeouts", "under_resend", "two_workers", pytest.param("long_backlog", marks=LONG)],
)
def test_the_outbox_gets_through_an_hour(tmp_path: Path, store: dict[str, str], case: str) -> None:
    check(tmp_path, case, OUTAGE, **store)


def test_only_doubts_pause_and_only_the_outbox(tmp_path: Path) -> None:
    check(tmp_path, "not an_hour and not modules", OUTAGE)


@pytest.mark.gate_runs("sqlite")
def test_a_pause_stops_only_the_modules_with_a_doubt(tmp_path: Path, store: dict[str, str]) -> None:
    check(tmp_path, "modules and not 15_modules", OUTAGE, **store)


@pytest.mark.gate_runs("sqlite")
def test_an_outage_holds_at_most_one_more_mail_for_each_module(tmp_path: Path, store: dict[str, str]) -> None:
    check(tmp_path, "15_modules", OUTAGE, **store)
