"""Functions of a Django project are called as before, in its tests and outside them."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from django_project import Project


@pytest.mark.slow
@pytest.mark.parametrize("database", ["sqlite", "postgres"])
def test_the_projects_tests_need_no_preparation(project: Project, database: str) -> None:
    output = project.run("-W", "error::ResourceWarning", "manage.py", "test", "shop.plain", "--shuffle")
    assert "Ran 27 tests" in output
    assert "Warning" not in output


@pytest.mark.slow
@pytest.mark.parametrize("database", ["sqlite", "postgres"])
def test_a_call_uses_the_projects_store_and_never_waits_for_the_callers_lock(
    project: Project, database: str
) -> None:
    assert project.scenario("plain_calls") == "refused refused ch_1 [80]\n"
    assert project.scenario("plain_calls") == "refused refused ch_1 []\n"
