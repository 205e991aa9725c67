"""A project's tests of ``once``, which prepare nothing. Django's runner and pytest-django both run them."""

import unittest
from contextlib import suppress

from django.db import transaction
from django.test import TestCase, TransactionTestCase
from shop.models import Order

from effectlog import Retry, RunHeld, durable_task, effect
from effectlog.django import enqueue, get_log, project
from effectlog.django.testing import temporary_log


@durable_task(retry=Retry(max_attempts=1))
def cents_of(pk):
    return Order.objects.get(pk=pk).cents


@durable_task(retry=Retry(max_attempts=1))
async def cents_of_async(pk):
    return (await Order.objects.aget(pk=pk)).cents


@effect(key="lost", in_doubt="hold")
def lose():
    raise TimeoutError


@durable_task(retry=Retry(delay=0))
def echo(value):
    return lose() if value is None else value


@durable_task
def enqueue_echo():
    return enqueue(echo, 1)


def keys():
    return [run.idempotency_key for run in get_log().sync.list_runs()]


class Twice:
    def test_one(self):
        self.check(1)

    def test_two(self):
        self.check(2)

    def check(self, cents):
        Order.objects.create(pk=1, cents=cents)
        with transaction.atomic():  # As under ATOMIC_REQUESTS.
            assert cents_of.once("order 1", 1) == cents


class InTestCase(Twice, TestCase):
    async def test_async(self):
        await Order.objects.acreate(pk=1, cents=3)
        assert await cents_of_async.once("order 1", 1) == 3

    def test_a_task_enqueues_at_once(self):
        assert enqueue_echo.once("parent") in keys()

    def test_no_store_is_made_before_its_first_use(self):
        assert project.logs == {}


class InTransactionTestCase(Twice, TransactionTestCase):
    pass


class WithoutDjangosClasses(Twice, unittest.TestCase):
    def check(self, cents):
        assert echo.once("same", cents) == cents


class WithALogOfTheClass(Twice, TestCase):
    @classmethod
    def setUpClass(cls):
        cls.log = get_log()
        echo.once("of the class", cls.__name__)
        super().setUpClass()

    def check(self, cents):
        assert (get_log(), keys(), self.log.sync.list_doubts()) == (self.log, ["of the class"], [])
        super().check(cents)
        assert echo.once("erased", cents) == cents
        assert self.log.sync.erase([self.log.sync.find_run(echo, "erased").id]).erased
        with suppress(RunHeld):
            echo.once("held", None)


class WithAnotherLogOfTheClass(WithALogOfTheClass):
    pass


class WithATemporaryLogOfTheClass(Twice, TestCase):
    @classmethod
    def setUpTestData(cls):
        cls.store = repr(cls.enterClassContext(temporary_log()))

    def check(self, cents):
        assert (repr(get_log()), echo.once(str(cents), cents)) == (self.store, cents)
