"""Existing functions of the Django guide's shop, each with a decorator. The project has ``shop.keyed``."""

from asgiref.sync import sync_to_async
from django.db import transaction
from django.utils import timezone, translation
from shop.models import Order

from effectlog import Retry, durable_task, effect

SENT = []


class Declined(Exception):
    pass


@effect(key="charge:{order.pk}", final=Declined)
def charge(order):
    SENT.append(order.cents)
    if order.cents > 100:
        raise Declined("too much")
    return f"ch_{order.pk}"


@durable_task(key="pay:{order.email}:{order.pk}")
def pay(order):
    try:
        order.charge_id = charge(order)
    except Declined:
        order.charge_id = "declined"
        raise
    finally:
        order.save()
    return order


@durable_task
def pay_without_key(order):
    charge(order)


@durable_task(key="pay:{order.pk}")
async def pay_async(order):
    order.charge_id = await sync_to_async(charge)(order)
    await order.asave()


@durable_task(key="mark:{order.pk}", retry=Retry(give_up_on=Declined))
def mark(order, seen):
    order.charge_id = "marked"
    Order.objects.update(cents=70)
    if order.pk > 1:
        raise Declined
    seen.append(order.pk)


@durable_task(key="remove:{number}")
def remove(number, order):
    order.delete()


@durable_task(key="all", retry=Retry(max_attempts=1))
def pay_all(*, atomic=False):
    for order in Order.objects.all():
        if atomic:
            with transaction.atomic():
                pay(order)
        SENT.append(pay(order).charge_id == order.charge_id != "")


def locale():
    return [translation.gettext("Yes"), timezone.get_current_timezone_name()]


@durable_task(key="{name}")
def speak(name, text=""):
    return [*locale(), str(text)]


@durable_task(key="{name}")
async def speak_async(name, text=""):
    return [*await sync_to_async(locale)(), str(text)]


@durable_task(key="{text}")
async def echo(text):
    return text


@effect(key="cancel")
def cancel():
    SENT.append(locale())


@effect(key="book", undo=cancel)
def book(): ...


@durable_task(key="trip", on_failure="undo", retry=Retry(max_attempts=1))
def trip():
    book()
    raise Declined
