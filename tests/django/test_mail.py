"""Mail through real sockets. The cases are in ``django_mails``."""

from pathlib import Path

import pytest
from support.mail_checks import check


@pytest.mark.slow
def test_each_mail_leaves_once_by_smtp_and_by_anymail(tmp_path: Path) -> None:
    check(tmp_path, "not earlier_build")
