"""Functions of a Django project are called as before, in its tests and outside them."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from django_project import Project


@pytest.mark.gate_runs("sqlite")
@pytest.mark.slow
@pytest.mark.parametrize("database", ["sqlite", "postgres"])
def test_the_projects_tests_need_no_preparation(project: Project, database: str) -> None:
    output = project.run("-W", "error::ResourceWarning", "manage.py", "test", "shop.plain", "--shuffle")
    assert "Ran 35 tests" in output
    assert "Warning" not in output


WITHOUT_A_DATABASE = """
import django, pytest
from django.test.utils import setup_test_environment

django.setup()
setup_test_environment()
from effectlog import durable_task

@durable_task(key="one")
def echo(number):
    return number

@pytest.mark.parametrize("number", [1, 2])
def test_echo(number):
    assert echo(number) == number
"""


@pytest.mark.slow
def test_under_pytest_a_test_without_a_database_starts_with_an_empty_store(project: Project) -> None:
    (project.folder / "test_echo.py").write_text(WITHOUT_A_DATABASE)
    words = ["-m", "pytest", "-p", "effectlog.testing.plugin", "test_echo.py"]
    assert "2 passed" in project.run(*words, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")


@pytest.mark.slow
@pytest.mark.parametrize("database", ["sqlite", "postgres"])
def test_a_call_uses_the_projects_store_and_never_waits_for_the_callers_lock(
    project: Project, database: str
) -> None:
    assert project.scenario("plain_calls") == "refused refused ch_1 [80]\n"
    assert project.scenario("plain_calls") == "refused refused ch_1 []\n"
