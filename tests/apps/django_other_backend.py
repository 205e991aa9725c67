"""Tasks of Django's that 0.7.0 leaves unfinished: ``django_other_backend.py (make | finish) STORE``.

``make`` declares one of them for another backend. ``finish`` has the declaration that the refusal asks for.
"""

import sys
from contextlib import closing, suppress
from importlib import import_module

import django
from django.conf import settings

from effectlog import Retry, RunFailed, effect, operation_id

IS_OLD, PACKAGE = "make" in sys.argv, "django.tasks" if django.VERSION >= (6,) else "django_tasks"
OURS = {"BACKEND": "effectlog.django.backend.TaskBackend", "OPTIONS": {"retry": Retry(max_attempts=1)}}
settings.configure(
    INSTALLED_APPS=["effectlog.django"],
    EFFECTLOG={"STORE": sys.argv[2]},
    TASKS={"default": OURS, "dummy": {"BACKEND": f"{PACKAGE}.backends.dummy.DummyBackend"}},
)
django.setup()
task = import_module(PACKAGE).task


@effect(key="{what}", name="send", in_doubt="resend")
def send(what):
    sys.stdout.write(f"{what} {operation_id()}\n")
    if IS_OLD and what == "ship":
        raise TimeoutError


@task
def fulfil():
    send("charge")
    send("ship")


@task(backend="dummy" if IS_OLD else "default")
def foreign():
    send("mail")


with closing(import_module("effectlog.django").get_log().sync) as log:
    if IS_OLD:
        fulfil.enqueue()
    else:
        log.retry_runs(state="failed")
    with log.worker(), suppress(*[RunFailed] * IS_OLD):
        for run in log.list_runs():
            log.get_run(run.id).result(60)
    if IS_OLD:
        foreign.using(backend="default").enqueue()
