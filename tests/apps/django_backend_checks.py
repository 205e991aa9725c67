"""Tasks for the backend, and their tests: ``manage.py test shop.backend_checks``."""

import os
import signal
import time
from importlib import import_module
from tempfile import TemporaryDirectory
from unittest import mock

from django.conf import settings
from django.test import TestCase, override_settings
from django.utils import timezone
from shop.models import Order
from shop.tasks import task

from effectlog import CodecUnavailable, EffectLogWarning, JsonCodec, current_attempt, durable_task, effect
from effectlog.django import get_log
from effectlog.django.testing import run_tasks, temporary_log
from effectlog.store.sqlite import SqliteStore
from effectlog.testing import MovableClock

signals = import_module(task.__module__.replace("base", "signals"))


@task
def fail():
    raise KeyError("the task's own")


@task
def crash_once():
    if current_attempt().number == 1:
        os.kill(os.getpid(), signal.SIGKILL)


@effect(key="bank", in_doubt="resend", not_applied=ConnectionRefusedError)
def bank(error):
    if error == "timeout" or current_attempt().number < 12:
        raise TimeoutError if error == "timeout" else ConnectionRefusedError


@task
def call_bank(error):
    bank(error)


@task(takes_context=True)
def alias(context):
    fail.enqueue()
    return context.task_result.backend


@task
def poll(number):
    if number < 103:
        poll.using(run_after=timezone.now()).enqueue(number + 1)


@task(backend="dummy")
def foreign():
    pass


@durable_task
def count():
    return Order.objects.count()


@task
def hold_a_connection(number):
    Order.objects.count()
    time.sleep(0.1)
    count.once(str(number))


class Backend(TestCase):
    def setUp(self):
        self.enterContext(temporary_log())

    def finished(self, *results):
        run_tasks()
        return [one.task.get_result(one.id) for one in results]

    def test_each_run_has_the_options_of_its_alias(self):
        results = self.finished(fail.using(backend="careful").enqueue(), fail.enqueue())
        assert [(one.backend, one.attempts) for one in results] == [("careful", 1), ("default", 3)]
        careful, plain = get_log().sync.list_runs()
        assert (careful.task, careful.args) == (plain.task, plain.args)

    def test_a_patient_backend_outlasts_an_outage_and_limits_copies(self):
        clock, folder = MovableClock(), self.enterContext(TemporaryDirectory())
        log = self.enterContext(temporary_log(SqliteStore(f"{folder}/runs.db", clock=clock))).sync
        with self.captureOnCommitCallbacks(execute=True):
            for backend in ("for a day", "for an hour"):
                for error in ("refused", "timeout"):
                    call_bank.using(backend=backend).enqueue(error)
        with log.worker(concurrency=1):
            while unfinished := [run for run in log.list_runs() if not run.state.settled]:
                if all(
                    run.state == "pending" and run.due_at.timestamp() > clock.wall() for run in unfinished
                ):
                    clock.advance(400)
                time.sleep(0.002)
        ends = [(run.state, run.effects[0].requests) for run in log.list_runs()]
        assert sorted(ends) == [("held", 4)] * 2 + [("succeeded", 12)] * 2

    def test_a_child_does_not_inherit_the_alias(self):
        assert self.finished(alias.using(backend="careful").enqueue())[0].return_value == "careful"
        assert len(get_log().sync.list_runs(state="failed")[0].attempts) == 3

    def test_a_limit_of_the_alias_warns(self):
        with self.assertWarnsRegex(EffectLogWarning, "keeps the concurrency= of backend 'default'"):
            fail.using(backend="serial").enqueue()

    def test_a_task_that_no_worker_would_find_is_refused(self):
        for _ in range(2):  # A refusal must not declare it.
            with self.assertRaisesRegex(Exception, r"backend 'dummy'.*@task\(backend='default'\)"):  # noqa: PT027
                foreign.using(backend="default").enqueue()
        run_tasks()
        assert get_log().sync.list_runs() == []

    def test_a_worker_that_lacks_the_alias_releases_the_run(self):
        with self.captureOnCommitCallbacks(execute=True):
            fail.using(backend="careful").enqueue()
        log = get_log().sync
        with override_settings(TASKS={"default": settings.TASKS["default"]}), log.worker():
            while (run := log.list_runs()[0]).error is None:
                time.sleep(0.01)
        assert (run.state, run.attempts[0].outcome) == ("pending", "released")
        assert "settings.TASKS" in run.error.message

    def test_a_receivers_error_changes_no_outcome(self):
        def receive(**_):
            raise OSError("the receiver's")

        signals.task_finished.connect(receive)
        self.addCleanup(signals.task_finished.disconnect, receive)
        with self.assertLogs("django.dispatch", "ERROR"):
            failed, done = self.finished(fail.enqueue(), poll.enqueue(103))
        assert [error.exception_class for error in failed.errors] == [KeyError] * 3
        assert (done.status, done.attempts) == ("SUCCESSFUL", 1)

    def test_a_codec_outage_costs_no_attempt_and_gives_no_false_result(self):
        def down(self, data, annotation=None):
            if data == unreadable:
                raise CodecUnavailable("the vault is sealed")
            return JsonCodec().decode(data)

        result, arguments = poll.enqueue(103), b'{"args":[103],"kwargs":{}}'
        for unreadable in (arguments, b"null"):  # noqa: B007 - ``down`` reads it
            with mock.patch.object(get_log().run_service, "codec", type("Vault", (), {"decode": down})()):
                run_tasks()
                self.assertRaisesRegex(CodecUnavailable, "sealed", poll.get_result, result.id)  # noqa: PT027
        assert poll.get_result(result.id).attempts == 1

    def test_a_task_enqueues_its_next_round_for_ever(self):
        self.finished(poll.enqueue(1))
        assert len(get_log().sync.list_runs(state="succeeded", limit=200, values=False)) == 103
