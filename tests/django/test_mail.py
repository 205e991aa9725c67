"""Mail through real sockets. The cases are in ``django_mails`` and ``django_outbox``."""

from pathlib import Path

import pytest
from support.mail_checks import CHECKS, check


@pytest.mark.slow
def test_each_mail_leaves_once_by_smtp_and_by_anymail(tmp_path: Path) -> None:
    check(tmp_path, "not earlier_build")


@pytest.mark.slow
def test_the_outbox_delivers_what_the_bare_backend_would(tmp_path: Path) -> None:
    check(tmp_path, "", CHECKS.with_name("django_outbox.py"))


@pytest.mark.slow
def test_the_outbox_stores_finds_and_purges_on_postgres(tmp_path: Path, postgres_database: str) -> None:
    check(tmp_path, "TestInEachStore", CHECKS.with_name("django_outbox.py"), POSTGRES=postgres_database)
