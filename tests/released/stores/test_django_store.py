"""Danger: this build misreads a Django task's alias or tenant, or the fingerprints of mails and rows."""

import gzip
import subprocess
import sys
from pathlib import Path

import pytest
from support.postgres_server import copied_database
from support.released_builds import FOURTH, environment_of
from support.released_stores import STORES, restored

HERE = Path(__file__).parent


@pytest.mark.slow
def test_a_stored_alias_and_the_fingerprints_of_mails_are_read(tmp_path: Path) -> None:
    (tmp_path / "runs.db").write_bytes(gzip.decompress((HERE / "django.db.gz").read_bytes()))
    command = [sys.executable, HERE / "django_app.py", "runs.db", "b", "c"]
    assert subprocess.check_output(command, cwd=tmp_path, text=True) == "attempts 2 sent c\n"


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


@pytest.mark.slow
@pytest.mark.parametrize("database", STORES)
@pytest.mark.parametrize(("form", "schema", "others"), [("bare", "public", 0), ("recipe", "acme", 1)])
def test_a_tenants_runs_go_on_in_the_schema_that_was_stored(
    database: str, form: str, schema: str, others: int, postgres_url: str, tmp_path: Path
) -> None:
    """The recipe's store also has a task of Django's and a mail in the outbox."""
    pytest.importorskip("django_tenants", reason="needs django-tenants")
    sample = HERE / "tenants" / database
    with copied_database(postgres_url) as url:
        store = restored(sample, tmp_path if database == "sqlite" else url)
        command = [sys.executable, HERE / "tenants_app.py", url, store, form, "finish"]
        lines = subprocess.check_output(command, cwd=tmp_path, text=True).splitlines()
    sent = {" ".join(line.split()[1:3]): line for line in lines if line.startswith("request ")}
    assert sent.keys() == {"ship held", "ship failed", "charge pending", "ship pending"}
    assert len(lines) == len({*lines})
    assert sent["ship held"] in (sample / "requests.txt").read_text(), "it has another operation id"
    assert {f"result {order} {schema}" for order in ("paid", "held", "failed", "pending")} <= {*lines}
    assert (lines.count("result other acme"), lines[-1]) == (others, f"mails {others}")
