"""Danger: a task gets another row than its caller has, from a lagging replica or from another schema."""

from __future__ import annotations

import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
from support.mail_server import mail_server, reserved_port
from support.released_builds import LATEST, environment_of, manual_of

pytestmark = pytest.mark.slow
APPS = Path(__file__).parents[1] / "apps"


def output(folder: Path, script: str, *words: str, env: dict[str, str] | None = None) -> str:
    command = [sys.executable, APPS / script, *words]
    done = subprocess.run(
        command, cwd=folder, env=env, capture_output=True, text=True, timeout=90, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize("replicas", [["replica"], ["east", "west", "north"]], ids=str)
def test_a_task_loads_its_row_from_where_the_router_writes(tmp_path: Path, replicas: list[str]) -> None:
    assert "call refresh_from_db(using='default')" in output(
        tmp_path, "django_replica.py", "lagging", *replicas
    )


@pytest.fixture
def database(postgres_database: str) -> str:
    if not find_spec("django_tenants"):
        pytest.skip("needs django-tenants")
    return postgres_database


def test_each_run_executes_in_its_callers_schema(tmp_path: Path, database: str) -> None:
    output(tmp_path, "django_tenants_checks.py", database)


def test_async_attempts_keep_their_schemas_apart_without_the_app(tmp_path: Path, database: str) -> None:
    output(tmp_path, "django_tenants_checks.py", database, "no app")


@pytest.mark.history
@pytest.mark.parametrize(
    ("before", "after"), [("bare", "bare"), ("recipe", "recipe"), ("recipe", "bare")], ids=str
)
def test_runs_of_0_7_go_on_and_are_not_paid_again(
    tmp_path: Path, database: str, before: str, after: str
) -> None:
    """The recipe is that of the guide of 0.7.0. A project may keep it, or delete it."""
    guide = manual_of(LATEST)["docs/guides/django.md"]
    (recipe,) = re.findall(r"^# tenants\.py, .*?\n(.*?)^```", guide, re.MULTILINE | re.DOTALL)
    (tmp_path / "tenants.py").write_text(recipe)
    output(tmp_path, "django_tenants_upgrade.py", database, before, "make", env=environment_of(LATEST))
    output(tmp_path, "django_tenants_upgrade.py", database, after, f"made {before}")


@pytest.mark.parametrize(
    ("words", "senders"),
    [([], ["shop", "shop", "shop"]), (["own backend"], ["acme", "bolt", "public"])],
    ids=["SMTP", "own backend"],
)
def test_a_tenants_committed_mail_is_delivered_from_its_schema_without_a_tenant_model(
    tmp_path: Path, database: str, words: list[str], senders: list[str]
) -> None:
    with reserved_port() as port, mail_server(port) as inboxes:
        assert output(tmp_path, "django_tenants_mail.py", database, str(port), *words) == ""
    assert {to: [one["From"] for one in mails] for to, mails in inboxes.mails.items()} == {
        f"{to}@example.com": [f"{sender}@example.com"]
        for to, sender in zip(("ann", "bob", "eve"), senders, strict=True)
    }
