"""Advice in a Django project. ``tests/django/test_advice.py`` runs these in a process of their own."""

import re
import shlex
import subprocess
import sys
from contextlib import suppress
from smtplib import SMTPRecipientsRefused

import pytest
from django_outbox import STORE, log, mail, server, states, work  # noqa: F401 - two are fixtures

from effectlog import durable_task, effect, telemetry

charges, skips = [], []


@pytest.fixture(autouse=True, params=[True, False], ids=["keys", "hidden"])
def _keys(request, caplog):
    telemetry.configure(effect_keys=request.param)
    yield
    assert request.param or not [one for one in caplog.get_records("call") if "order:" in one.getMessage()]
    charges.clear()
    skips.clear()


@effect(key="charge", in_doubt="hold")
def charge(order: str) -> None:
    charges.append(order)


@durable_task(key="order:{order}", retry="caller")
def check_out(order: str, to: str, pays: bool = True) -> None:
    if pays:
        charge(order)
    with suppress(*skips):
        mail(to)


def enter(*words: str) -> subprocess.CompletedProcess[str]:
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    return subprocess.run([sys.executable, "-m", *words], check=False, **options)


def doctor() -> subprocess.CompletedProcess[str]:
    return enter("effectlog", "doctor", "--store", STORE)


def follow(verb: str, message: str, *changes: tuple[str, str]) -> str:
    """Enter the message's first command with this verb, as it is printed but for its placeholders."""
    command = re.search(rf"(?m)'(effectlog {verb} .*?)'(?:\.|$)|^ +(effectlog {verb} .*)", message)
    text = command[1] or command[2]
    for change in changes:
        text = text.replace(*change)
    done = enter(*shlex.split(text))
    assert done.returncode == 0, done.stdout
    return done.stdout


def test_a_refused_mail_of_the_outbox_is_an_incident_and_is_sent_after_a_retry(server):  # noqa: F811
    mail("unknown@example.com")
    assert work() == ["failed"]
    assert (found := doctor()).returncode == 1
    assert "Start 'manage.py effectlog_worker'" in follow("retry", found.stdout)
    work()
    assert (server.tries, server.recipients) == (["unknown@example.com"] * 2, [])


def test_a_mail_whose_answer_was_lost_arrives_once(server, caplog):  # noqa: F811
    mail("lost@example.com")
    assert work() == ["held"]
    assert "raised smtplib.SMTPServerDisconnected and is in doubt, so run" in caplog.messages[-1]
    shown = follow("show", caplog.messages[-1])
    then = follow("resolve", shown, ("JSON", "1"), ("NUMBER", "1"), ("YOU", "ann"))
    assert "Start 'manage.py effectlog_worker'" in then
    assert (work(), server.recipients) == (["succeeded"], ["lost@example.com"])


def test_a_refused_receipt_is_skipped_without_a_second_charge(server):  # noqa: F811
    with pytest.raises(SMTPRecipientsRefused) as refused:
        check_out("A-1", "unknown@example.com")
    said = "\n".join(refused.value.__notes__)
    assert "catch this error in the task" in said
    assert doctor().returncode == 1
    skips.append(SMTPRecipientsRefused)
    assert "Call the task again with the same key" in follow("retry", said)
    check_out("A-1", "unknown@example.com")
    assert (states(), charges, len(server.tries)) == (["succeeded"], ["A-1"], 1)


def test_a_refusal_that_a_view_has_got_is_no_incident():
    with pytest.raises(SMTPRecipientsRefused):
        check_out("A-1", "unknown@example.com", pays=False)
    assert doctor().returncode == 0
