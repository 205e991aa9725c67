"""The task backend with several aliases, with a connection pool, and with the page's settings."""

from __future__ import annotations

import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import django
import pytest
from django_project import PAGE, Project, read_until
from support.released_builds import LATEST, environment_of
from support.snippets import code_blocks

from effectlog import EffectLog, RunFailed

ALIASES = """
from effectlog import Retry
for alias, options in {
    "default": {"retry": Retry(delay=0, max_crashes=1)},
    "careful": {"retry": Retry(max_attempts=1)},
    "patient": {},
    "for a day": {"retry": "patient"},
    "for an hour": {"retry": Retry.patient(max_attempts=20)},
    "serial": {"concurrency": 1},
}.items():
    TASKS[alias] = {**TASKS["default"], "OPTIONS": options}
package = "django.tasks" if django.VERSION >= (6,) else "django_tasks"
TASKS["dummy"] = {"BACKEND": f"{package}.backends.dummy.DummyBackend"}
"""
REPORTED = """
import logging
if django.VERSION < (6,):  # The backport's logger has no handler for ADMINS.
    signals.task_finished.connect(lambda **_: logging.getLogger("django").exception("failed"), weak=False)
result = fail.enqueue()
run_tasks()
result.refresh()
print(result.status, *(error.exception_class.__name__ for error in result.errors))
"""
WORKER = ("manage.py", "effectlog_worker", "shop.backend_checks")


@pytest.fixture
def shop(project: Project) -> Project:
    with (project.folder / "site_" / "settings.py").open("a") as file:
        file.write(ALIASES)
    return project


def execute(shop: Project, code: str) -> str:
    return shop.run("-c", f"import django; django.setup()\nfrom shop.backend_checks import *\n{code}")


def finish(shop: Project) -> list[Any]:
    """Return the stored runs, once a worker has ended them."""
    with EffectLog(shop.store) as log:
        runs = [log.sync.get_run(run.id) for run in log.sync.list_runs()]
        with shop.started(*WORKER):
            for run in runs:
                with suppress(RunFailed):
                    run.result(60)
        return [run.record() for run in runs]


@pytest.mark.slow
def test_aliases_receivers_and_rounds(shop: Project) -> None:
    assert "Ran 9 tests" in shop.run("manage.py", "test", "shop.backend_checks", "--shuffle")


@pytest.mark.slow
@pytest.mark.history
@pytest.mark.gate_runs("sqlite")
@pytest.mark.parametrize("database", ["sqlite", "postgres"])
def test_tasks_that_0_7_has_stored_go_on_with_their_operation_ids(
    tmp_path: Path, database: str, request: pytest.FixtureRequest
) -> None:
    store = "runs.db" if database == "sqlite" else request.getfixturevalue("postgres_database")
    program = [sys.executable, Path(__file__).parents[1] / "apps/django_other_backend.py"]
    before, after = (
        subprocess.check_output([*program, step, store], cwd=tmp_path, env=env, text=True).splitlines()
        for step, env in (("make", environment_of(LATEST)), ("finish", None))
    )
    assert (before[0].split()[0], sorted(line.split()[0] for line in after)) == ("charge", ["mail", "ship"])
    assert before[-1] in after


@pytest.mark.slow
def test_a_takeover_goes_by_the_runs_alias(shop: Project) -> None:
    execute(shop, "crash_once.using(backend='patient').enqueue()")
    shop.run(*WORKER, status=-signal.SIGKILL)
    assert [run.state for run in finish(shop)] == ["succeeded"]


@pytest.mark.slow
@pytest.mark.parametrize(("admin", "mails"), [("unknown@x", 0), ("lost@x", 1), ("ann@x", 1)])
def test_the_mail_to_admins_never_replaces_the_tasks_error(
    shop: Project, mailbox: Any, admin: str, mails: int
) -> None:
    shop.settings = {"DEBUG": False, "ADMINS": [admin if django.VERSION >= (6,) else ("Ann", admin)]}
    output = execute(shop, REPORTED)
    assert ("FAILED KeyError KeyError KeyError\n" in output, "X-Effect-Key" in output) == (True, False), (
        output
    )
    # Django 6.1 also reports that the receiver has failed.
    assert len([one for one in mailbox.mails if "send_robust" not in one["Subject"]]) == mails


@pytest.mark.slow
@pytest.mark.parametrize("database", ["postgres"])
def test_the_default_concurrency_fits_the_pool(shop: Project, database: str) -> None:
    shop.settings["DATABASES"]["default"]["OPTIONS"] = {"pool": {"timeout": 10}}
    shop.scenario("charges")
    execute(shop, "for number in range(12): hold_a_connection.enqueue(number)")
    assert [(run.state, len(run.attempts)) for run in finish(shop)] == [("succeeded", 1)] * 12
    with shop.started(*WORKER, "--concurrency=5") as worker:
        read_until(worker, "--concurrency 5 exceeds the 4 connections")


@pytest.mark.parametrize("mailers", [{}, {"default": {"OPTIONS": {"port": 25}}}])
def test_the_pages_settings_fit_a_tuple_of_apps_and_any_mailers(mailers: dict[str, Any]) -> None:
    given = {"INSTALLED_APPS": ("own",), "MAILERS": mailers}
    expected = {**mailers.get("default", {}), "BACKEND": "effectlog.django.outbox.EmailBackend"}
    exec("".join(code for code in code_blocks(PAGE, "py") if code.startswith("# settings.py")), given)
    assert given["INSTALLED_APPS"] == ["own", "effectlog.django", "shop"]
    assert given["MAILERS"] == {"default": expected}
