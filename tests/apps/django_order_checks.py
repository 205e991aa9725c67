"""Tasks with priorities and queues, and their tests: ``manage.py test shop.order_checks``."""

import warnings
from datetime import timedelta
from importlib import import_module

from django.core import mail
from django.db.models import IntegerChoices, TextChoices
from django.test import TestCase
from django.utils import timezone
from shop.tasks import task

from effectlog import ConfigurationError, EffectLogWarning
from effectlog._core.context import attempt_or_none
from effectlog.django.mail import EmailBackend
from effectlog.django.testing import run_tasks, temporary_log

errors = import_module(task.__module__.replace("base", "exceptions"))
Level, Queue = IntegerChoices("Level", "HIGH"), TextChoices("Queue", "mail")
tried = []


@task
def newsletter(subject="news"):
    EmailBackend().send_messages([mail.EmailMessage(subject, "", "shop@x", ["ann@x"])])
    spec = attempt_or_none().task
    return [spec.priority, spec.queue, spec.fair, spec.per_key]


@task(priority=Level.HIGH, queue_name=Queue.mail)
def reset():
    return newsletter.call("reset")


@task(backend="tenants")
def digest(tenant):
    return newsletter.call(tenant)


@task(backend="tenants", priority=7.0, queue_name="mail")
def invoice(tenant):
    return newsletter.call("invoice")


@task(backend="chats")
def answer(chat, text):
    tried.append(text)
    if text == "first" and tried.count(text) == 1:
        raise ConnectionError


class OrderTest(TestCase):
    def setUp(self):
        self.enterContext(temporary_log())

    def finished(self, result):
        run_tasks()
        return result.task.get_result(result.id)

    def test_a_reset_mail_passes_the_newsletter_and_tenants_take_turns(self):
        for tenant in "aaab":
            digest.enqueue(tenant=tenant)
            newsletter.enqueue()
        reset.enqueue()
        invoice.enqueue(tenant="a")
        run_tasks()
        subjects = [one.subject for one in mail.outbox]
        assert subjects[:6] == ["invoice", "reset", *["news"] * 4], subjects
        assert "b" in subjects[6:9], subjects

    def test_a_backend_of_its_own_keeps_the_order_of_each_first_argument(self):
        answer.enqueue("ann", "first")
        answer.enqueue("ann", "second")
        answer.using(backend="plain").enqueue("ann", "third")
        answer.enqueue("bob", "other")
        run_tasks()
        assert tried[-3:] == ["first", "second", "third"], tried
        assert sorted(tried[:-3]) == ["first", "other"], tried

    def test_an_ordered_task_takes_no_run_after(self):
        later = answer.using(run_after=timezone.now() + timedelta(hours=1))
        self.assertRaisesRegex(ConfigurationError, "Delay another task", later.enqueue, "ann", "later")  # noqa: PT027

    def test_only_another_priority_is_refused(self):
        reset.using(priority=1)
        digest.using(priority=-5)
        for options in {"priority": 0}, {"priority": 2, "backend": "tenants"}:
            advice = r"has priority 1 .* @task\(priority=\d\)"
            self.assertRaisesRegex(errors.TaskException, advice, reset.using, **options)  # noqa: PT027

    def test_another_queue_warns_once_and_is_ignored(self):
        with warnings.catch_warnings(record=True, action="always", category=EffectLogWarning) as seen:
            digest.using(queue_name="bulk")
            # That alias doesn't allow the declared queue.
            result = self.finished(reset.using(backend="plain", queue_name="default").enqueue())
        assert [(one.filename, "in the queue 'mail'" in str(one.message)) for one in seen] == [
            (__file__, True)
        ]
        assert (result.task.priority, result.task.queue_name, result.backend) == (1, "mail", "plain")
        assert result.return_value == [1, "mail", False, None]

    def test_another_alias_keeps_the_declared_order(self):
        result = digest.using(backend="plain").enqueue(tenant="a")
        assert self.finished(result).return_value == [-5, "bulk", True, 2]
        with self.assertWarnsRegex(EffectLogWarning, "keeps the concurrency_key="):
            result = newsletter.using(backend="tenants").enqueue()
        assert self.finished(result).return_value == [0, None, False, None]
        with self.assertWarnsRegex(EffectLogWarning, "keeps the priority="):
            newsletter.using(backend="urgent").enqueue()
