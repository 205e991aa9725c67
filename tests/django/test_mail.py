"""Mail through real sockets. The cases are in ``django_mails`` and ``django_outbox``."""

import re
import signal
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from django_project import Project, read_until
from support.mail_checks import CHECKS, check
from support.manual import read_page
from support.polling import eventually_sync

from effectlog import EffectLog, RunNotFound


@pytest.mark.slow
def test_each_mail_leaves_once_by_smtp_and_by_anymail(tmp_path: Path) -> None:
    check(tmp_path, "not earlier_build")


@pytest.mark.slow
def test_the_outbox_delivers_what_the_bare_backend_would(tmp_path: Path) -> None:
    check(tmp_path, "", CHECKS.with_name("django_outbox.py"))


@pytest.mark.slow
def test_the_outbox_stores_finds_and_purges_on_postgres(tmp_path: Path, postgres_database: str) -> None:
    check(tmp_path, "TestInEachStore", CHECKS.with_name("django_outbox.py"), POSTGRES=postgres_database)


SEND = "from django.core.mail import send_mail; send_mail('Welcome', '', None, ['ann@example.com'])"


@pytest.mark.slow
def test_after_switching_back_a_worker_that_names_the_outbox_sends_and_purges_the_rest(
    project: Project,
) -> None:
    assert "Subject:" not in project.run("manage.py", "shell", "-c", SEND)
    settings = project.folder / "site_" / "settings.py"
    earlier = settings.read_text().replace("effectlog.django.outbox", "django.core.mail.backends.dummy")
    settings.write_text(f"{earlier}EFFECTLOG['EMAIL_RETENTION'] = 0")
    command = "manage.py", "effectlog_worker", "effectlog.django.outbox"
    with EffectLog(project.store) as log:
        (run,) = log.sync.list_runs()
        with project.started(*command) as worker, suppress(RunNotFound):  # Its first purge may come late.
            read_until(worker, "Subject: Welcome")
            log.sync.get_run(run.id).result(60)
        with project.started(*command):
            eventually_sync(lambda: not log.sync.list_runs(), interval=0.05)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has the command timeout")
def test_a_worker_under_crons_timeout_finishes_the_mail_in_flight(project: Project, mailbox: Any) -> None:
    project.run("manage.py", "shell", "-c", SEND)
    mailbox.may_answer.clear()
    page = read_page("reference/outbox.md")
    (words,) = (one.split() for one in re.findall("`(timeout .* effectlog_worker)`", page))
    words.insert(words.index("manage.py"), sys.executable)
    with project.started("-c", f"import os; os.execvp('timeout', {words})") as worker:
        eventually_sync(lambda: mailbox.mails)
        worker.send_signal(signal.SIGALRM)  # The 55 seconds are over.
        read_until(worker, "drain")
        mailbox.may_answer.set()
        worker.communicate(timeout=60)
    with EffectLog(project.store) as log:
        assert ([run.state for run in log.sync.list_runs()], len(mailbox.mails)) == (["succeeded"], 1)


@pytest.mark.slow
def test_without_the_app_the_outbox_sends_at_once_and_says_why(project: Project) -> None:
    project.settings["INSTALLED_APPS"] = []
    output = project.run("manage.py", "shell", "-c", SEND)
    assert "Subject: Welcome" in output
    assert "INSTALLED_APPS lacks 'effectlog.django'" in output
