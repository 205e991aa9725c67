"""The Django guide's shop under its own tests, in transactions, and with its connections and mail."""

from __future__ import annotations

import signal
import subprocess
import sys
from contextlib import closing
from functools import partial
from importlib.util import find_spec
from typing import Any

import pytest
from django_project import PAGE, Project, read_until
from support.reader import Shell, is_shown
from support.snippets import code_blocks, output_after

from effectlog import EffectLog

WITHOUT_PYTEST_DJANGO = """
import django, pytest
from django.test import Client
from django.test.utils import setup_databases, setup_test_environment

django.setup()
setup_test_environment()
client = pytest.fixture(lambda: Client(), name="client")
db = pytest.fixture(lambda: setup_databases(0, False), name="db")
"""


@pytest.mark.slow
@pytest.mark.parametrize("database", ["sqlite", pytest.param("postgres", marks=pytest.mark.long)])
def test_manage_py_test_passes_and_never_opens_the_real_store(project: Project, database: str) -> None:
    """Most checks of the backend, the mail and the page are in ``django_checks``."""
    project.settings["EFFECTLOG"] = {"STORE": "real.db"} if database == "postgres" else {}
    output = project.run("-W", "error::ResourceWarning", "manage.py", "test", "--shuffle")
    assert "Ran 26 tests" in output
    assert "ResourceWarning" not in output
    assert not [*project.folder.glob("real.db*"), *project.folder.glob("db.sqlite3*")]


@pytest.mark.slow
def test_the_page_s_commands_print_what_it_shows(project: Project) -> None:
    steps = [(code, shown) for code in code_blocks(PAGE, "sh") if (shown := output_after(code, PAGE))]
    assert len(steps) == 4
    with closing(Shell(project.folder)) as shell:
        shell.enter("export SETTINGS={}")
        for commands, shown in steps:
            output = shell.enter(commands, partial(is_shown, shown=shown))
            assert is_shown(output, shown), output
            if commands.endswith("&\n"):
                shell.enter("kill $!; wait")
    assert shell.transcript.count("charging 1999") == shell.transcript.count("Subject: Receipt") == 1


@pytest.mark.slow
def test_the_pytest_fixture_works(project: Project) -> None:
    if find_spec("pytest_django") is None:
        (project.folder / "conftest.py").write_text(WITHOUT_PYTEST_DJANGO)
    plugins = ["-p", "effectlog.testing.plugin", *(["-p", "django"] if find_spec("pytest_django") else [])]
    output = project.run("-m", "pytest", *plugins, "shop/test_order.py", PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    assert "1 passed" in output
    assert not list(project.folder.glob("db.sqlite3*"))


@pytest.mark.parametrize(
    ("database", "store", "runs"),
    [("sqlite", None, [1, 4, 5]), ("postgres", None, [1, 4, 5]), ("sqlite", "other.db", [1, 4])],
)
def test_runs_follow_transactions_and_only_another_store_has_a_gap_at_the_commit(
    project: Project, database: str, store: str | None, runs: list[int]
) -> None:
    project.settings["EFFECTLOG"] = {"STORE": store}
    project.scenario("transactions", status=-signal.SIGKILL)
    assert f"orders [1, 4, 5] runs {runs}" in project.scenario("die_before_commit", status=-signal.SIGKILL)
    with EffectLog(project.folder / store if store else project.store) as log:
        assert len(log.sync.list_runs()) == len(runs)


@pytest.mark.slow
@pytest.mark.parametrize("database", ["postgres"])
def test_attempts_leave_no_connection_and_the_callers_stays_open(project: Project, database: str) -> None:
    project.settings["DATABASES"]["default"]["OPTIONS"] = {"application_name": "shop"}
    output = project.scenario("connections").splitlines()
    assert [line for line in output if line.startswith("left")] == ["left 1"] * 4
    assert "opened 73" in output


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["hold", "resend"])
def test_mail_is_repeated_only_where_that_is_safe_or_chosen(
    project: Project, mailbox: Any, policy: str
) -> None:
    project.settings["EFFECTLOG"] = {"EMAIL_IN_DOUBT": policy} if policy == "resend" else {}
    expected = {
        "ann@x": ("sent 1", 1),
        "busy@x": ("sent 1", 2),
        "unknown@x": ("RunFailed", 1),
        "two@x,b@@x": ("RunFailed", 0),
        "silent-unknown@x": ("sent 0", 1),
        "silent-lost@x": ("RunHeld" if policy == "hold" else "sent 0", 1),
        "lost@x": ("RunHeld", 1) if policy == "hold" else ("sent 1", 2),
    }
    output = project.scenario("mails", *expected)
    for address, (outcome, tries) in expected.items():
        assert f"{address} {outcome}" in output
        assert mailbox.tries.count(address) == tries
    with EffectLog(project.store) as log:
        assert len(log.sync.list_doubts()) == (2 if policy == "hold" else 1)
    assert len({(one["Message-ID"], one["Date"]) for one in mailbox.mails if one["To"] == "lost@x"}) == 1


def test_a_repeated_transaction_or_mail_is_not_made_again_by_the_next_attempt(
    project: Project, mailbox: Any
) -> None:
    assert "children 1" in project.scenario("repeats")
    assert (len(mailbox.tries), len(mailbox.mails)) == (2, 1)


@pytest.mark.parametrize("database", ["postgres"])
def test_a_rollback_without_atomic_enqueues_nothing(project: Project, database: str) -> None:
    assert "runs 0" in project.scenario("manual_rollback")


def test_the_worker_refuses_a_bad_option_in_the_words_of_the_command_line(project: Project) -> None:
    output = project.run("manage.py", "effectlog_worker", "--retention", "3 months", status=2)
    assert "Invalid value for --retention" in output


def test_the_worker_says_to_name_the_module_of_a_task_outside_tasks_py(project: Project) -> None:
    settings = project.folder / "site_" / "settings.py"
    settings.write_text(settings.read_text().replace("django.outbox", "django.mail"))  # It would be a task.
    (project.folder / "shop" / "tasks.py").write_text("fulfil = None")
    (project.folder / "shop" / "services.py").write_text(
        "import effectlog\n@effectlog.durable_task\ndef ship(): ..."
    )
    output = project.run("manage.py", "effectlog_worker", status=1)
    assert ("effectlog_worker shop.services'" in output, "django.project" in output) == (True, False)
    with project.started("manage.py", "effectlog_worker", "shop.services") as worker:
        read_until(worker, "shop.services.ship")


def test_without_django_the_import_names_the_extra() -> None:
    script = "import sys; sys.modules['django'] = None; import effectlog.django"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False)
    assert "needs the extra 'django': pip install django" in done.stderr
