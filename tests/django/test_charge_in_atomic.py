"""A task that is itself an effect may be called inside its caller's transaction."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from django_project import Project

pytestmark = pytest.mark.slow
MODULE = "shop.charge_in_atomic"


def test_it_is_refused_if_the_store_shares_sqlites_file(project: Project) -> None:
    assert "Ran 1 test" in project.run("-m", MODULE, "SharedFile")


def test_on_sqlite_it_is_admitted_before_the_first_write(project: Project) -> None:
    project.settings = {"EFFECTLOG": {"STORE": "other.db"}}
    assert "Ran 11 tests" in project.run("-m", MODULE, "OtherFile")


@pytest.mark.parametrize("database", ["postgres"])
def test_it_is_admitted_beside_locks_and_writes(project: Project, database: str) -> None:
    assert "Ran 13 tests" in project.run("-m", MODULE, "Postgres")


@pytest.mark.parametrize("database", ["sqlite", "postgres"])
def test_the_projects_tests_get_the_same_warnings(project: Project, database: str) -> None:
    classes = f"{MODULE}.InATest", f"{MODULE}.WithATemporaryLog"
    assert "Ran 20 tests" in project.run("manage.py", "test", *classes, "--shuffle")
