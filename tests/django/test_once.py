"""``once`` beside its caller's transaction, and in a project's existing tests."""

from __future__ import annotations

from typing import TYPE_CHECKING

import django
import pytest

if TYPE_CHECKING:
    from django_project import Project

pytestmark = pytest.mark.slow

WITH_FIXTURES = """
import pytest
from effectlog.django import get_log
from shop.own_tests import Order, cents_of, echo, keys

@pytest.fixture(scope="module")
def of_module():
    echo.once("module", 0)
    yield (log := get_log())
    assert len(log.sync.list_runs()) == 1

@pytest.fixture
def of_test():
    echo.once("test", 0)
    return get_log()

@pytest.mark.parametrize("cents", [1, 2])
def test_a_fixture_before_the_database(of_test, db, cents):
    assert (get_log(), keys()) == (of_test, ["test"])
    assert cents_of.once("order 1", Order.objects.create(pk=1, cents=cents).pk) == cents

@pytest.mark.parametrize("cents", [1, 2])
def test_a_fixture_of_the_module(of_module, db, cents):
    assert (get_log(), keys()) == (of_module, ["module"])
    assert cents_of.once("order 1", Order.objects.create(pk=1, cents=cents).pk) == cents
"""
WITH_A_LATE_SETUP = """
import django, pytest
from django.test.utils import setup_test_environment
from effectlog.django import get_log

@pytest.fixture(scope="session")
def log():
    django.setup()
    setup_test_environment()
    return get_log()

@pytest.mark.parametrize("number", [1, 2])
def test_it_stays(log, number):
    assert log is get_log()
"""
WITH_A_LATE_IMPORT = """
from shop import own_tests

class Views(own_tests.Twice, own_tests.TestCase):
    def check(self, cents):
        from late import log
        super().check(cents)
        assert len(log.sync.list_runs()) == 1
"""


def test_on_sqlite_it_never_waits_for_its_callers_write_lock(project: Project) -> None:
    assert "Ran 3 tests" in project.run("-m", "shop.once_in_atomic", "SharedFile")


def test_it_never_waits_for_its_callers_write_lock_with_the_store_in_another_file(project: Project) -> None:
    options = {"timeout": 0.5, "transaction_mode": "IMMEDIATE"}
    shop = {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3", "OPTIONS": options}
    project.settings = {"EFFECTLOG": {"STORE": "other.db"}, "DATABASES": {"default": shop}}
    assert "Ran 5 tests" in project.run("-m", "shop.once_in_atomic", "OtherFile")


@pytest.mark.parametrize("database", ["postgres"])
def test_it_never_waits_for_its_callers_rows(project: Project, database: str) -> None:
    assert "Ran 12 tests" in project.run("-m", "shop.once_in_atomic", "Postgres", "InAWorker")


@pytest.mark.parametrize("database", ["postgres"])
def test_it_never_waits_for_its_callers_rows_in_named_sessions(project: Project, database: str) -> None:
    project.settings["DATABASES"]["default"]["OPTIONS"] = {"application_name": "shop"}
    assert "Ran 5 tests" in project.run("-m", "shop.once_in_atomic", "OtherFile")


@pytest.mark.parametrize(("database", "option"), [("sqlite", "--parallel=2"), ("postgres", "--shuffle")])
def test_under_djangos_runner_each_test_has_its_store(project: Project, database: str, option: str) -> None:
    if django.VERSION < (6,):  # It can't clone an SQLite database for Python's default, the fork server.
        manage = project.folder / "manage.py"
        spawn = "import multiprocessing\nmultiprocessing.set_start_method('spawn', force=True)\n"
        manage.write_text(spawn + manage.read_text(encoding="utf-8"), encoding="utf-8")
    output = project.run("manage.py", "test", "shop.own_tests", option)
    assert "Ran 15 tests" in output
    assert "EffectLogWarning" not in output


def test_under_pytest_django_too(project: Project) -> None:
    (project.folder / "test_fixtures.py").write_text(WITH_FIXTURES)
    project.environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    words = ["-m", "pytest", "-p", "django", "test_fixtures.py"]
    assert "19 passed" in project.run(*words, "shop/own_tests.py", "-p", "effectlog.testing.plugin")
    assert "2 passed" in project.run(*words, "-k", "before_the_database")


def test_a_fixture_that_sets_django_up_keeps_its_log(project: Project) -> None:
    (project.folder / "test_late.py").write_text(WITH_A_LATE_SETUP)
    words = ["-m", "pytest", "-p", "effectlog.testing.plugin", "test_late.py"]
    assert "2 passed" in project.run(*words, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")


def test_a_module_that_a_test_imports_may_keep_the_log(project: Project) -> None:
    (project.folder / "late.py").write_text("from effectlog.django import get_log\nlog = get_log()")
    (project.folder / "test_late.py").write_text(WITH_A_LATE_IMPORT)
    assert "Ran 2 tests" in project.run("manage.py", "test", "test_late")
