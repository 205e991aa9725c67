"""Danger: a task misses what its caller has written in ``atomic()``, or is stopped although it wouldn't."""

from __future__ import annotations

import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
from django_project import HERE, Project

from effectlog.store.caller_locks import needs_rows_of, written_by

MODULE = "shop.written_tables"


@pytest.mark.slow
@pytest.mark.parametrize(("database", "count"), [("sqlite", 13), ("postgres", 14)])
def test_only_a_query_of_a_written_table_stops_the_run(project: Project, database: str, count: int) -> None:
    if database == "sqlite":
        project.settings = {"EFFECTLOG": {"STORE": "other.db"}}
    assert f"Ran {count} tests" in project.run("-m", MODULE, database.title())


@pytest.mark.slow
@pytest.mark.gate_runs("postgres")
@pytest.mark.parametrize("database", ["sqlite", "postgres"])
def test_a_projects_tests_stop_at_the_same_queries(project: Project, database: str) -> None:
    classes = f"{MODULE}.InATest", f"{MODULE}.WithCommits"
    assert "Ran 15 tests" in project.run("manage.py", "test", *classes, "--shuffle")


@pytest.mark.slow
def test_another_tenants_table_of_that_name_stops_nothing(tmp_path: Path, postgres_database: str) -> None:
    if not find_spec("django_tenants"):
        pytest.skip("needs django-tenants")
    command = [sys.executable, HERE / "django_tenants_in_atomic.py", postgres_database]
    subprocess.run(command, cwd=tmp_path, timeout=90, check=True)


@pytest.mark.parametrize(
    ("sql", "writes", "needs"),
    [
        ('SELECT "status"."id" FROM "status" FOR UPDATE', False, True),
        ('SELECT "a"."id", "a"."status" AS "status" FROM "a"', False, False),
        ('SELECT 1 FROM "status_changes"', False, False),
        ('SELECT 1 FROM a INNER JOIN "shop"."status" ON true', False, True),
        ("select 1 from a, STATUS", False, True),
        (
            'INSERT OR IGNORE INTO "status" ("id") VALUES (1) RETURNING "status"."id", "status"."a"',
            True,
            False,
        ),
        ("INSERT INTO status VALUES (1) ON CONFLICT (id) DO UPDATE SET a = 1", True, False),
        ('\n  UPDATE "status"\n  SET "lft" = 1', True, True),
        ("/* a view */ WITH old AS (SELECT 1) delete from status", True, True),
    ],
)
def test_a_statements_tables_are_found(sql: str, writes: bool, needs: bool) -> None:
    assert (written_by(sql), needs_rows_of(sql, "status")) == (["status"] * writes, needs)
