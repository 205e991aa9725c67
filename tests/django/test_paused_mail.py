"""Danger: an operator can't stop a project's mail until the first one has left."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

PROGRAM = """
import time, django, effectlog
from django.conf import settings
from django.core import mail

ours, outbox = "effectlog.django.mail.EmailBackend", "django.core.mail.backends.locmem.EmailBackend"
chosen = {"MAILERS": {"default": {"BACKEND": ours}}} if django.VERSION >= (6, 1) else {"EMAIL_BACKEND": ours}
options = {"EMAIL_BACKEND": outbox, "EMAIL_PAUSE_AFTER": 2}
settings.configure(INSTALLED_APPS=["effectlog.django"], EFFECTLOG=options, **chosen)
django.setup()

@effectlog.durable_task(name="greet")
def greet():
    return mail.send_mail("Hello", "Ann", "shop@shop.example", ["ann@shop.example"])

with effectlog.EffectLog("runs.db") as log, log.sync.worker():
    log.sync.pause_destination("smtp", by="ann")
    run = log.sync.enqueue(greet)
    while run.record().state in ("pending", "running"):
        time.sleep(0.01)
    assert not mail.outbox
    log.sync.resume_destination("smtp")
    assert run.result() == len(mail.outbox) == 1

    def refuse(self):
        raise ConnectionRefusedError

    mail.backends.locmem.EmailBackend.open = refuse
    runs = [log.sync.enqueue(greet) for _ in range(2)]
    while not log.sync.list_limits()[0].down_since:
        assert all(run.record().state != "failed" for run in runs)
        time.sleep(0.01)
"""


def test_mail_can_be_paused_before_the_first_one_and_pauses_in_an_outage(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, check=True, timeout=50)
