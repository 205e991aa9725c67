"""A run goes on whose mails were recorded without the fingerprints of their bodies, or skipped."""

from pathlib import Path

import pytest
from support.mail_checks import check
from support.released_builds import LATEST, THIRD, laid_out


@pytest.mark.framework
def test_a_mail_that_0_1_has_sent_is_not_sent_again(tmp_path: Path) -> None:
    check(tmp_path, "earlier_build_has", EARLIER=str(laid_out(THIRD, "effectlog")))


@pytest.mark.framework
def test_a_mail_that_0_7_has_skipped_is_sent(tmp_path: Path) -> None:
    check(tmp_path, "earlier_builds_wrong_guess", EARLIER=str(laid_out(LATEST, "effectlog")))
