"""Further tasks of the shop in docs/guides/django.md. The project has this file as ``shop.more``."""

import os
import random
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from email.utils import make_msgid

from asgiref.sync import sync_to_async
from django.core.mail import EmailMessage, send_mail
from django.db import connection, transaction
from shop.models import Order
from shop.tasks import task

from effectlog import Retry, blocking, current_attempt, current_log, durable_task, effect, operation_id
from effectlog.django import enqueue
from effectlog.testing.destinations.client import send

QUICK = Retry(delay=0)
KEPT = []
"""Keeps connections referenced, so that the garbage collector can't close them in effectlog's place."""


@task(takes_context=True)
def describe(context, *args, **kwargs):
    return context.attempt, context.task_result.id, args, kwargs


@task
async def count_orders():
    return await Order.objects.acount()


@effect(key="greet")
async def greet():
    return operation_id()


@task
async def greet_and_mail():
    await sync_to_async(send_mail)("Hello", await greet(), None, ["ann@example.com"])


@task
def remind_tomorrow():
    blocking.sleep("a day", 86400)


@task
def refuse():
    raise KeyError("no such thing")


@durable_task
def note(text):
    return text


@durable_task(retry=QUICK)
def enqueue_then_fail():
    with transaction.atomic():
        describe.enqueue("twice")
    describe.enqueue("twice")
    enqueue(note, "in each attempt")
    if current_attempt().number == 1:
        raise ValueError("once")
    enqueue(note, "only in the second attempt")


@durable_task
def wait_for_child():
    return current_log().sync.enqueue(note.with_options(idempotency_key="child"), "child").result()


@effect(key="own")
def mail_in_own_effect():
    return send_mail("Twin", "in an effect", None, ["ann@example.com"])


@durable_task(retry=QUICK)
def mail_then_fail():
    first = current_attempt().number == 1
    if first:
        send_mail("Skipped later", "", None, ["ann@example.com"])
    sent = [mail_in_own_effect()]
    sent += [send_mail("Twin", f"at {time.time()}", None, ["ann@example.com"]) for _ in range(2)]
    headers = {"X-Effect-Key": "named", "message-id": "<own@example.com>"}
    sent.append(EmailMessage(make_msgid(), "", to=["bob@example.com"], headers=headers).send())
    if first:
        raise ValueError("once")
    return sent


@durable_task(retry=QUICK)
def mail_to_a_set():
    """Each process has its own order for a set of strings."""
    first = current_attempt().number == 1
    send_mail("Minutes", "", None, sorted({"ann@example.com", "bob@example.com"}, reverse=first))
    if first:
        raise ValueError("once")


@durable_task(retry=QUICK)
def mail_to(address, silently=False):
    return send_mail(
        "Hello", "", "shop@example.com", [address], **{"fail_silently": True} if silently else {}
    )


@durable_task(retry=QUICK)
def repeat_then_fail():
    """Each first try fails, in the first attempt alone."""
    first = current_attempt().number == 1
    for refused in (first, False):
        with suppress(OSError), transaction.atomic():
            enqueue(note, "in a transaction")
            if refused:
                raise OSError("a deadlock")
            break
    for _ in range(2):
        with suppress(OSError):
            send_mail("Hello", "", "shop@example.com", ["busy-loop@x"])
            break
    if first:
        raise ValueError("once")


@effect(key="payout", approval="Pay {cents} cents?")
def pay_out(cents):
    return cents


@durable_task
def refund(cents):
    return pay_out(cents)


def query():
    count = Order.objects.count()
    KEPT.append(connection.connection)
    return count


@effect(key="unbook")
def unbook():
    query()


@effect(key="book", undo=unbook)
def book():
    query()


@durable_task(retry=Retry(max_attempts=1), on_failure="undo")
def query_and_fail():
    book()
    raise ValueError("undone")


@durable_task
def query_in_threads():
    with ThreadPoolExecutor(2) as pool:
        counts = [pool.submit(current_attempt().bind(query)) for _ in range(2)]
    return query() + sum(count.result() for count in counts)


@durable_task
async def query_async():
    return await sync_to_async(query)() + await Order.objects.acount()


@task
async def query_in_django_task():
    return await sync_to_async(query)()


@effect(key="charge:{order_id}", in_doubt="resend")
def charge_at_provider(order_id, cents):
    send(os.environ["PROVIDER"], {"order": order_id, "cents": cents}, key=operation_id())
    time.sleep(random.random() / 20)
    return operation_id()


@task
def sell(order_id):
    """The page's ``fulfil``, with a real provider, and with the receipt in a task of its own."""
    order = Order.objects.get(pk=order_id)
    order.charge_id = charge_at_provider(order.pk, order.cents)
    time.sleep(random.random() / 10)
    with transaction.atomic():
        order.save()
        receipt.enqueue(order.pk)
    time.sleep(random.random() / 10)


@task
def receipt(order_id):
    order = Order.objects.get(pk=order_id)
    send_mail(f"Receipt for order {order.pk}", f"Sent at {time.time()}", "shop@example.com", [order.email])
    time.sleep(random.random() / 10)
