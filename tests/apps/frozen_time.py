"""A user's tests under a frozen clock: ``frozen_time.py TOOL STORE CASE...``."""

# ruff: noqa: DTZ005, DTZ011 - as users write them
import asyncio
import faulthandler
import sys
import time
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta

import freezegun
import time_machine

from effectlog import EffectLog, Retry, blocking, current_attempt, durable_task, effect, fact, signal

PAST, FUTURE = datetime(2020, 1, 1, tzinfo=UTC), datetime(2090, 1, 1, tzinfo=UTC)
TOOLS = {
    "freezegun": freezegun.freeze_time(PAST),
    "ticking": freezegun.freeze_time(FUTURE, tick=True),
    "real_asyncio": freezegun.freeze_time(FUTURE, real_asyncio=True),
    "time-machine": time_machine.travel(PAST, tick=False),
}
SOON = Retry(delay=0.05)
failed = set()


def fail_once(name):
    if name not in failed:
        failed.add(name)
        raise ConnectionRefusedError


@durable_task(key="{day}", retry=Retry(max_attempts=1))
def pay(day: date):
    return day, fact("paid at", datetime.now), time.time(), time.monotonic()


@durable_task(key="{name}", retry=SOON)
def flaky(name):
    fail_once(name)


@effect(key="call", retry=SOON, not_applied=ConnectionRefusedError)
async def flaky_effect():
    fail_once("effect")


@durable_task(key="{name}", retry=SOON)
async def flaky_async(name):
    await flaky_effect()
    fail_once(name)


@signal(key="answer")
def answer() -> str:
    raise NotImplementedError


@durable_task
def patient():
    blocking.sleep_until("nap", datetime.now(UTC) + timedelta(seconds=0.05))
    return answer.within("deadline", 0.05)


def an_hour_passes():
    (clock.shift if tool == "time-machine" else clock.tick)(timedelta(hours=1))


@durable_task
def slow():
    an_hour_passes()
    fact("before", int)
    return current_attempt().number


def keeps_its_lease():
    assert log.sync.run(slow) == 1


def stands_still():
    assert pay(date.today())[:3] == (date.today(), datetime.now(), time.time())
    (run,) = log.sync.list_runs()
    assert run.created_at == run.finished_at == datetime.now(UTC)


def leaves_the_program_alone():
    async def on_other_loop():
        return asyncio.get_running_loop().time()

    assert pay(date.today())[3] == time.monotonic() == asyncio.run(on_other_loop()) == PAST.timestamp()
    with freezegun.freeze_time(PAST, ignore=[__name__]):
        assert pay(date.min)[2] > PAST.timestamp()


def retries():
    flaky("sync")
    asyncio.run(flaky_async("async"))


def waits():
    assert log.sync.run(patient) is None


def worker():
    run = log.sync.enqueue(flaky, "worker")
    with suppress(TimeoutError):
        run.result(timeout=0.05)
    with log.sync.worker():
        run.result()


def delay():
    run = log.sync.enqueue(pay.with_options(delay=3600), date.max)
    assert run.record().due_at == datetime.now(UTC) + timedelta(hours=1)
    an_hour_passes()
    with log.sync.worker():
        run.result()


def outbox():
    import django
    from django.conf import settings
    from django.core import mail

    settings.configure(
        INSTALLED_APPS=["effectlog.django"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
        EMAIL_BACKEND="effectlog.django.outbox.EmailBackend",
        EFFECTLOG={"STORE": store, "EMAIL_BACKEND": "django.core.mail.backends.locmem.EmailBackend"},
    )
    django.setup()
    from effectlog.django.testing import run_tasks, temporary_log

    with temporary_log() as own:
        mail.send_mail("Paid", "Thanks", "shop@example.com", ["ann@example.com"])
        run = own.sync.enqueue(flaky, "django")
        run_tasks()
        assert (len(mail.outbox), run.record().state) == (1, "succeeded")


if __name__ == "__main__":
    faulthandler.dump_traceback_later(60, exit=True)
    tool, store, *cases = sys.argv[1:]
    with EffectLog(store) as log:
        with TOOLS[tool] as clock:
            for case in cases:
                globals()[case]()
        flaky("after the freeze")
