"""Two builds take turns at one run that sends mail."""

from pathlib import Path

import pytest
from support.mail_checks import check
from support.released_builds import THIRD, laid_out


@pytest.mark.framework
def test_an_earlier_build_replays_todays_mail_and_the_reverse(tmp_path: Path) -> None:
    check(tmp_path, "earlier_build", EARLIER=str(laid_out(THIRD, "effectlog")))
