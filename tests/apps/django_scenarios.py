"""What a process of the Django guide's shop does outside Django's tests: ``-m shop.scenarios NAME``."""

import os
import signal
import sys
import time
from contextlib import suppress

import django

django.setup()

from django.db import connection, transaction  # noqa: E402
from shop import more  # noqa: E402
from shop.models import Order  # noqa: E402
from shop.tasks import fulfil  # noqa: E402

from effectlog import ConfigurationError, RunFailed, RunHeld  # noqa: E402
from effectlog.django import enqueue, get_log  # noqa: E402


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def place(task=fulfil, cents=1999):
    return task.enqueue(Order.objects.create(email="ann@example.com", cents=cents).pk)


def order():
    place()


def orders(count):
    for number in range(int(count)):
        with transaction.atomic():
            place(more.sell, 100 + number)


def charges():
    print(*Order.objects.values_list("charge_id", flat=True))


def transactions():
    """Two blocks commit and two roll back. The process dies right after the third commit."""
    with transaction.atomic():  # The first use of the log, while SQLite's write lock is held.
        place(cents=1)
        assert get_log().sync.list_runs() == []
    with suppress(ValueError), transaction.atomic():
        place(cents=2)
        raise ValueError
    with transaction.atomic():
        with suppress(ValueError), transaction.atomic():
            place(cents=3)
            raise ValueError
        place(cents=4)
    with transaction.atomic():
        transaction.on_commit(die)
        place(cents=5)


def die_before_commit():
    with transaction.atomic():
        place(cents=6)
        cents = dict(Order.objects.values_list("pk", "cents"))
        runs = sorted(cents[run.args["args"][0]] for run in get_log().sync.list_runs())
        print("orders", sorted(cents.values())[:-1], "runs", runs)
        die()


def connections():
    """Print how many of Django's connections stay after each kind of attempt. One is this thread's."""

    def count():
        with connection.cursor() as cursor:
            cursor.execute("SELECT count(*) FROM pg_stat_activity WHERE application_name = 'shop'")
            return cursor.fetchone()[0]

    log, own = get_log().sync, connection.connection
    for task in more.query_and_fail, more.query_in_threads, more.query_async, more.query_in_django_task:
        keys = [task.enqueue().id if hasattr(task, "using") else enqueue(task) for _ in range(10)]
        with log.worker(concurrency=5):
            for key in keys:
                with suppress(RunFailed):
                    log.get_run(log.list_runs(idempotency_key=key)[0].id).result(30)
        deadline = time.monotonic() + 5  # The server needs a moment to notice a closed connection.
        while count() > 1 and time.monotonic() < deadline:
            time.sleep(0.01)
        print("left", count())
    with transaction.atomic():  # As a view that calls ``once``.
        more.query_in_threads.once("key")
        assert connection.connection is own
        assert Order.objects.count() == 0
    print("opened", len(set(map(id, more.KEPT))))


def mails(*addresses):
    for address in addresses:
        try:
            print(address, "sent", more.mail_to.once(address, address, address.startswith("silent")))
        except (RunFailed, RunHeld) as error:
            print(address, type(error).__name__)


def repeats():
    more.repeat_then_fail.once("key")
    print("children", len(get_log().sync.list_runs(task=more.note)))


def manual_rollback():
    transaction.set_autocommit(False)
    place()
    transaction.rollback()
    print("runs", len(get_log().sync.list_runs()))


def plain_calls():
    from shop import keyed

    order, _ = Order.objects.get_or_create(email="ann@example.com", cents=80)
    get_log()

    def locked():
        order.save()
        try:
            keyed.pay(order)
        except ConfigurationError:
            return "refused"

    in_atomic = transaction.atomic(locked)()
    transaction.set_autocommit(False)
    by_hand = locked()
    transaction.rollback()
    transaction.set_autocommit(True)
    keyed.pay(order)
    print(in_atomic, by_hand, order.charge_id, keyed.SENT)


def superuser():
    from django.contrib.auth.models import User
    from django.core.management import call_command

    call_command("migrate", verbosity=0)
    User.objects.create_superuser("ann", password="secret")
    with suppress(RunHeld):
        more.refund.once("refund", 1999)


if Order._meta.db_table not in connection.introspection.table_names():
    with connection.schema_editor() as editor:
        editor.create_model(Order)
globals()[sys.argv[1]](*sys.argv[2:])
