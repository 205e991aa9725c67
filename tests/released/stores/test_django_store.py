"""Danger: a build misreads the stored alias of a Django task, or the fingerprints of its mails."""

import gzip
import subprocess
import sys
from pathlib import Path

import pytest
from support.released_builds import THIRD, environment_of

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
