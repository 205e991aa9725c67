"""Works on one run with an alias and mails: ``django_app.py STORE BODY...``. Without a body, enqueues it.

``django.db.gz`` is the store after the enqueue, and a round with the bodies ``a b``.
"""

import sys
from contextlib import suppress
from importlib import import_module

import django
from django.conf import settings
from django.core import mail

from effectlog import Retry, RunFailed

store, *bodies = sys.argv[1:]
settings.configure(
    INSTALLED_APPS=["effectlog.django"],
    EFFECTLOG={"STORE": store, "EMAIL_BACKEND": "django.core.mail.backends.locmem.EmailBackend"},
    EMAIL_BACKEND="effectlog.django.mail.EmailBackend",
    TASKS={
        alias: {"BACKEND": "effectlog.django.backend.TaskBackend", "OPTIONS": {"retry": retry}}
        for alias, retry in {"default": Retry(delay=0), "careful": Retry(max_attempts=1)}.items()
    },
)
django.setup()
log = import_module("effectlog.django").get_log().sync


@import_module("django.tasks" if django.VERSION >= (6,) else "django_tasks").task
def statements():
    for body in bodies:
        mail.send_mail("Statement", body, None, ["ann@example.com"])
    raise LookupError


if bodies:
    log.retry_runs(state="failed")
    run = log.get_run(log.list_runs()[0].id)
    with log.worker(), suppress(RunFailed):
        run.result(60)
    print("attempts", len(run.record().attempts), "sent", *(one.body for one in mail.outbox))
else:
    statements.using(backend="careful").enqueue()
