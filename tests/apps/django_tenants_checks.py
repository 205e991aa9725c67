"""Tests of the site in ``django_tenants_shop``, which takes this program's arguments."""
# ruff: noqa: PT027 - unittest runs these

import asyncio
import sys
import unittest
import warnings
from functools import partial
from uuid import uuid4

import django_tenants_shop as shop

# isort: split
from asgiref.sync import async_to_sync
from asgiref.testing import ApplicationCommunicator
from django import test
from django.conf import settings
from django.contrib import admin
from django.contrib.auth.models import User
from django.core import mail
from django.core.handlers.asgi import ASGIHandler
from django.db import connection, transaction
from django.http import HttpResponse
from django.test.utils import setup_test_environment, teardown_test_environment
from django.urls import include, path
from django_tenants.utils import schema_context
from django_tenants_shop import Shop, async_owner, in_schema, owner

from effectlog import (
    Applied,
    Destination,
    EffectLog,
    EffectLogWarning,
    IdempotencyConflict,
    Retry,
    RunFailed,
    RunNotFound,
    durable_task,
    effect,
)
from effectlog.django import enqueue, get_log
from effectlog.django.testing import run_tasks, temporary_log

SENT = []
ONCE = Retry(max_attempts=1)


def new():
    return uuid4().hex


@durable_task(on="signed up")
def welcome(key):
    return owner()


@durable_task(key="{key}")
def whose(key):
    return owner()


@durable_task(key="{key}")
async def whose_async(key):
    return await async_owner()


@durable_task
def greet(user):
    return user.username, isinstance(connection.tenant, Shop) and connection.tenant.pk


@durable_task
async def greet_async(user):
    return user.username


@shop.task
def count_stock():
    return owner()


@shop.task
async def count_stock_async():
    return await async_owner()


@durable_task
def parent(key):
    return [whose(key), in_schema("bolt", whose, f"{key}b"), enqueue(whose_async, key)]


@durable_task
async def parent_async(key):
    return [await whose_async(key), (await get_log().enqueue(whose, key)).id]


@durable_task(key="order:{order}")
@effect(key="charge", in_doubt="hold")
def charge(order):
    SENT.append(connection.schema_name)
    return connection.schema_name


@effect(key="refund:{user.username}")
def refund(user):
    SENT.append((user.username, owner()))


@effect(key="refund:{user.username}")
async def refund_async(user):
    SENT.append((user.username, await async_owner()))


@effect(key="book", undo=refund)
def book(user):
    pass


@effect(key="seat", undo=refund_async)
def seat(user):
    pass


@durable_task(on_failure="undo", retry=ONCE)
def trip(user):
    book(user)
    seat(user)
    raise LookupError


@durable_task
def mourn(run_id, error):
    return owner()


@durable_task(on_dead=mourn, retry=ONCE)
def die():
    raise LookupError


def look(*_):
    return Applied(owner())


async def look_async(*_):
    return Applied(await async_owner())


def with_lost_answer(look_up):
    """Return a sync and an async task, whose result is what the look-up finds."""
    options = {"key": "send", "in_doubt": look_up, "destination": Destination("bank", settle=0)}

    def send():
        raise TimeoutError

    async def send_async():
        raise TimeoutError

    names = {one: f"{one.__name__} {look_up.__name__}" for one in (send, send_async)}
    return [
        durable_task(name=name, retry=Retry(delay=0))(effect(name=name, **options)(one))
        for one, name in names.items()
    ]


LOSING = [*with_lost_answer(look), *with_lost_answer(look_async)]


@durable_task
def say_goodbye(key):
    with schema_context("public"):
        shops = Shop.objects.count()
    return charge(key), shops


@durable_task(retry=ONCE)
def after_a_detour(key):
    charge(key)
    in_schema("public", owner)
    return owner()


def order(request):
    shop_row = request.tenant
    shop_row.save()  # The task must neither wait for this lock nor count as a reader of that table.
    charged = charge(request.GET["order"])
    return HttpResponse(f"{charged} {count_stock.enqueue().id}")


@transaction.non_atomic_requests
async def order_async(request):
    run = await get_log().enqueue(whose, new())
    return HttpResponse(f"{await whose_async(new())} {await greet_async(await User.objects.aget())} {run.id}")


class UserAdmin(admin.ModelAdmin):
    actions = ("greet",)

    def greet(self, request, users):
        SENT.append(enqueue(greet, users.get()))


def allow_all(request, action, name):
    return True


site = admin.AdminSite(name="shop")
site.register(User, UserAdmin)
urlpatterns = [path("order/", order), path("async/", order_async), path("admin/", site.urls)]
urlpatterns.append(path("effectlog/", include("effectlog.django.urls")))


def client_of(name):
    client = test.Client(headers={"host": f"{name}.test"})
    with schema_context(name):
        client.force_login(User.objects.get())
    return client


class Site(unittest.TestCase):
    """Outside Django's test environment, so that the store is the site's database."""

    @classmethod
    def setUpClass(cls):
        cls.log = get_log().sync

    def setUp(self):
        SENT.clear()
        self.addCleanup(connection.set_schema_to_public)

    def results(self, *runs):
        with self.log.worker():
            return [self.log.get_run(getattr(run, "id", run)).result(30) for run in runs]

    def run_with(self, key):
        return self.log.list_runs(idempotency_key=key)[0]

    def test_a_call_gets_its_tenants_rows_and_the_tenant_itself(self):
        for name in "acme", "bolt":
            with schema_context(name):
                user = User.objects.get()
                assert greet(user) == (name, Shop.objects.get(schema_name=name).pk)
                assert async_to_sync(greet_async)(user) == whose.once(new(), "") == user.username == name
                assert connection.schema_name == name
        assert whose(new()) == "public"

    def test_a_worker_keeps_the_schemas_of_concurrent_runs_apart(self):
        runs, names = [], ["acme", "bolt", "public"]
        for name in names:
            with schema_context(name):
                runs += [self.log.enqueue(whose, new()), *self.log.emit("signed up", new())]
                runs += self.log.enqueue_many(whose_async, [(new(),), (new(),)])
                runs += async_to_sync(get_log().emit)("signed up", new())
                with transaction.atomic():
                    results = [count_stock.enqueue(), async_to_sync(count_stock_async.aenqueue)()]
                runs += [self.run_with(one.id) for one in results]
        assert self.results(*runs) == [name for name in names for _ in range(7)]

    def test_a_child_has_the_schema_in_which_its_parent_makes_it(self):
        with schema_context("acme"):
            runs = [self.log.enqueue(one, new()) for one in (parent, parent_async)]
        (own, other, key), (own_async, run_id) = self.results(*runs)
        assert (own, other, own_async) == ("acme", "bolt", "acme")
        assert self.results(self.log.find_run(whose_async, key), run_id) == ["acme", "acme"]

    def test_an_undo_and_a_dead_letters_run_have_the_failed_runs_schema(self):
        with schema_context("acme"):
            with self.assertRaises(LookupError):
                trip(User.objects.get())
            with self.assertRaises(LookupError):
                die()
        assert SENT == [("acme", "acme")] * 2
        assert self.results(*self.log.list_runs(task=mourn)) == ["acme"]

    def test_a_look_up_of_either_kind_searches_the_tenants_tables(self):
        runs = [in_schema(name, self.log.enqueue, one) for name in ("acme", "bolt") for one in LOSING]
        assert self.results(*runs) == ["acme"] * 4 + ["bolt"] * 4

    def test_no_tenant_gets_anothers_result(self):
        assert in_schema("acme", charge, 1) == "acme"
        for name in "bolt", "public":
            for call in charge, partial(self.log.enqueue, charge):
                with self.assertRaisesRegex(IdempotencyConflict, "a key that names its schema"):
                    in_schema(name, call, 1)
        with self.assertRaisesRegex(RunNotFound, "another tenant"):
            in_schema("bolt", self.log.find_run, charge, "order:1")
        for _ in range(2):
            assert in_schema("bolt", charge.once, "bolt:order:1", 1) == "bolt"
            assert in_schema("acme", charge, 1) == "acme"
        assert SENT == ["acme", "bolt"]

    def test_nor_the_result_of_djangos_task(self):
        result = in_schema("acme", count_stock.enqueue)
        self.results(self.run_with(result.id))
        for name in "acme", "public":
            assert in_schema(name, count_stock.get_result, result.id).return_value == "acme"
        with self.assertRaises(Exception) as caught:
            in_schema("bolt", count_stock.get_result, result.id)
        assert type(caught.exception).__name__ == "TaskResultDoesNotExist"

    def test_a_deleted_tenant_never_gets_the_public_tables(self):
        shop.create_tenant("gone")
        with schema_context("gone"):
            refused = [self.log.enqueue(one, new()) for one in (after_a_detour, whose, whose_async)]
            refused.append(self.log.enqueue(greet, User.objects.get()))
            goodbye = self.log.enqueue(say_goodbye, new())
            mail.send_mail("Goodbye", "Your shop is closed.", "shop@example.com", ["ann@example.com"])
        (letter,) = self.log.list_runs(correlation_id="ann@example.com")
        Shop.objects.get(schema_name="gone").delete()
        assert self.results(goodbye, letter) == [("gone", 3), 1]
        with self.log.worker():
            for run in refused:
                with self.assertRaisesRegex(RunFailed, "'gone' doesn't exist.*restore the schema"):
                    run.result(30)
        shop.create_tenant("gone")
        self.addCleanup(Shop.objects.get(schema_name="gone").delete)
        for run in refused:
            run.retry()
        assert self.results(*refused[:3]) == ["gone"] * 3
        self.results(refused[3])
        assert SENT == ["gone"] * 2

    def test_a_view_under_atomic_requests_charges_and_enqueues_in_its_schema(self):
        for name in "acme", "bolt":
            charged, key = client_of(name).get("/order/", {"order": new()}).text.split()
            assert [charged, *self.results(self.run_with(key))] == [name, name]

    def test_an_async_view_has_the_schema_of_its_queries(self):
        *called, run_id = client_of("acme").get("/async/").text.split()
        assert [*called, *self.results(run_id)] == ["acme"] * 3

    def test_also_under_asgi_where_tenants_share_a_loop(self):
        application = ASGIHandler()

        async def get(name):
            scope = {"type": "http", "method": "GET", "path": "/async/"}
            page = ApplicationCommunicator(
                application, scope | {"headers": [(b"host", f"{name}.test".encode())]}
            )
            await page.send_input({"type": "http.request"})
            _, body = await page.receive_output(30), await page.receive_output(30)
            await page.wait(30)
            return body["body"].decode().split()

        async def get_all():
            return await asyncio.gather(*map(get, names))

        names = ["acme", "bolt", "public"]
        for name, (*called, run_id) in zip(names, asyncio.run(get_all()), strict=True):
            assert [*called, *self.results(run_id)] == [name] * 3

    def test_an_action_of_the_admin_enqueues_its_tenants_row(self):
        response = client_of("bolt").post("/admin/auth/user/", {"action": "greet", "_selected_action": 1})
        assert response.status_code == 302
        assert self.results(self.run_with(*SENT))[0][0] == "bolt"

    def test_only_a_superuser_of_the_public_schema_sees_the_dashboard(self):
        assert client_of("public").get("/effectlog/runs").status_code == 200
        response = client_of("acme").get("/effectlog/runs")
        assert (response.status_code, "AUTHORIZE" in response.text) == (403, True)
        with test.override_settings(EFFECTLOG=settings.EFFECTLOG | {"AUTHORIZE": "__main__.allow_all"}):
            assert client_of("acme").get("/effectlog/runs").status_code == 200


class InTestCase(test.TestCase):
    @classmethod
    def setUpClass(cls):
        setup_test_environment()
        cls.addClassCleanup(teardown_test_environment)
        super().setUpClass()

    def test_a_task_sees_the_tests_rows_in_its_own_schema_and_restores_the_tests(self):
        in_schema("acme", partial(User.objects.update, username="uncommitted"))
        assert (
            in_schema("acme", whose, "a")
            == in_schema("acme", async_to_sync(whose_async), "a")
            == "uncommitted"
        )
        with temporary_log():
            results = [in_schema(name, one.enqueue) for name in ("acme", "public") for one in COUNTING]
            with schema_context("bolt"):
                run_tasks()
                assert owner() == "bolt"
            found = [one.task.get_result(one.id).return_value for one in results]
        assert found == ["uncommitted", "uncommitted", "public", "public"]


COUNTING = count_stock, count_stock_async


class WithoutTheApp(unittest.TestCase):
    def test_two_async_attempts_at_once(self):
        both = asyncio.Barrier(2)

        @durable_task(name="meet")
        async def meet():
            await both.wait()
            found = await async_owner()
            await both.wait()
            return found

        with EffectLog("runs.db") as opened:
            log = opened.sync
            runs = [in_schema(name, log.enqueue, meet) for name in ("acme", "bolt")]
            with log.worker():
                assert [run.result(30) for run in runs] == ["acme", "bolt"]
            assert in_schema("acme", log.run, whose, "a") == "acme"


shop.create_tables()
warnings.simplefilter("error", EffectLogWarning)
warnings.filterwarnings("ignore", ".*waits for a worker")
cases = ["WithoutTheApp"] if "no app" in sys.argv else ["Site", "InTestCase"]
unittest.main(argv=["checks", *cases], warnings=False)
