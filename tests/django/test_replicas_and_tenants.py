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


@pytest.mark.skipif(not find_spec("django_tenants"), reason="needs django-tenants")
def test_a_tenants_row_is_refused_until_the_pages_recipe_is_in_place(
    tmp_path: Path, postgres_database: str
) -> None:
    (recipe,) = re.findall(r"^# tenants\.py, .*?\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
    (tmp_path / "tenants.py").write_text(recipe)
    path = os.pathsep.join(filter(None, [str(tmp_path), os.environ.get("PYTHONPATH")]))
    output(tmp_path, "django_tenants_shop.py", postgres_database, env=os.environ | {"PYTHONPATH": path})
