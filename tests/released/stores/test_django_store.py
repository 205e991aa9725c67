"""Danger: a build misreads the stored alias of a Django task, or the fingerprints of its mails and rows."""

import gzip
import subprocess
import sys
from pathlib import Path

import pytest
from support.released_builds import FOURTH, THIRD, environment_of

HERE = Path(__file__).parent


@pytest.mark.slow
@pytest.mark.parametrize(
    ("build", "bodies", "expected"),
    [
        (None, "bc", "attempts 2 sent c\n"),
        pytest.param(THIRD, "abc", "attempts 4 sent c\n", marks=pytest.mark.history),
    ],
)
def test_today_reads_both_and_an_earlier_build_ignores_them(
    tmp_path: Path, build: str | None, bodies: str, expected: str
) -> None:
    (tmp_path / "runs.db").write_bytes(gzip.decompress((HERE / "django.db.gz").read_bytes()))
    command = [sys.executable, HERE / "django_app.py", "runs.db", *bodies]
    assert (
        subprocess.check_output(command, cwd=tmp_path, env=build and environment_of(build), text=True)
        == expected
    )


@pytest.mark.slow
def test_a_mail_that_waits_in_a_stored_outbox_is_found_and_sent_whole(tmp_path: Path) -> None:
    (tmp_path / "runs.db").write_bytes(gzip.decompress((HERE / "outbox.db.gz").read_bytes()))
    subprocess.run([sys.executable, HERE / "outbox_app.py", "send"], cwd=tmp_path, check=True)


@pytest.mark.slow
@pytest.mark.history
def test_what_version_0_2_has_stored_of_a_replicas_row_still_matches(tmp_path: Path) -> None:
    shop = [sys.executable, HERE.parents[1] / "apps/django_replica.py"]
    earlier = environment_of(FOURTH)
    assert subprocess.check_output([*shop, "begin"], cwd=tmp_path, env=earlier, text=True) == "charged\n"
    assert subprocess.check_output([*shop, "resume"], cwd=tmp_path, text=True) == "refunded\n"
