"""Danger: a task gets another row than its caller has, from a lagging replica or from another schema."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
from django_project import PAGE
from support.mail_server import mail_server, reserved_port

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
def with_recipe(tmp_path: Path) -> dict[str, str]:
    """The environment for a program that imports the page's ``tenants.py``."""
    if not find_spec("django_tenants"):
        pytest.skip("needs django-tenants")
    (recipe,) = re.findall(r"^# tenants\.py, .*?\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
    (tmp_path / "tenants.py").write_text(recipe)
    path = os.pathsep.join(filter(None, [str(tmp_path), os.environ.get("PYTHONPATH")]))
    return os.environ | {"PYTHONPATH": path}


def test_a_tenants_row_is_refused_until_the_pages_recipe_is_in_place(
    tmp_path: Path, with_recipe: dict[str, str], postgres_database: str
) -> None:
    output(tmp_path, "django_tenants_shop.py", postgres_database, env=with_recipe)


@pytest.mark.parametrize(
    ("words", "senders", "warns"),
    [
        ([], ["shop", "shop", "shop"], False),
        (["own backend", "recipe"], ["acme", "bolt", "public"], False),
        (["own backend"], ["public", "public", "public"], True),
    ],
    ids=["SMTP", "own backend with the recipe", "own backend without it"],
)
def test_a_tenants_committed_mail_is_delivered_and_warns_only_of_a_wrong_schema(
    tmp_path: Path,
    with_recipe: dict[str, str],
    postgres_database: str,
    words: list[str],
    senders: list[str],
    warns: bool,
) -> None:
    with reserved_port() as port, mail_server(port) as inboxes:
        warned = output(
            tmp_path, "django_tenants_mail.py", postgres_database, str(port), *words, env=with_recipe
        )
    assert {to: [one["From"] for one in mails] for to, mails in inboxes.mails.items()} == {
        f"{to}@example.com": [f"{sender}@example.com"]
        for to, sender in zip(("ann", "bob", "eve"), senders, strict=True)
    }
    expected = r".*would execute in the schema 'public'.*'acme'.*django\.md#tenants.*\n" if warns else ""
    assert re.fullmatch(expected, warned)
