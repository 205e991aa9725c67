"""The call that executed a task gets the frames of its error, and effectlog keeps none of them."""

import asyncio
import contextlib
import contextvars
import gc
import io
import json
import logging
import pdb  # noqa: T100 - it is the subject
import traceback
import weakref

import pytest
from support.snippets import run_snippet

from effectlog import EffectLog, Retry, RunFailed, RunHeld, durable_task, effect

TWICE = Retry(max_attempts=2, delay=0)
baskets = weakref.WeakSet()
contexts = []


class Basket:
    cents = 1999


def divide():
    baskets.add(basket := Basket())
    contexts.append(contextvars.copy_context())  # As a pooled connection does.
    return basket.cents / 0


@effect(key="charge", in_doubt="hold")
def charge():
    divide()


@effect(key="charge", in_doubt="hold", retry=TWICE)
def insist():
    divide()


@durable_task(key="order", retry=TWICE)
def fails():
    divide()


@durable_task(key="order", retry=TWICE)
async def fails_async():
    divide()


@durable_task(key="order")
def is_held():
    charge()


@durable_task(key="order")
def is_held_in_a_retry():
    insist()


@durable_task(key="order", retry="caller")
def inner():
    divide()


@durable_task(key="order")
def outer(held):
    return is_held() if held else inner()


CALLS = {
    "def": (lambda _: fails(), ZeroDivisionError),
    "async def": (lambda _: asyncio.run(fails_async()), ZeroDivisionError),
    "log.run": (lambda log: log.sync.run(fails), RunFailed),
    "held": (lambda _: is_held(), RunHeld),
    "held in a retry": (lambda _: is_held_in_a_retry(), RunHeld),
    "inner task": (lambda _: outer(False), ZeroDivisionError),
    "held inner task": (lambda _: outer(True), RunHeld),
}
each_call = pytest.mark.parametrize(("call", "kind"), CALLS.values(), ids=list(CALLS))


@pytest.fixture
def log(caplog):
    caplog.set_level(logging.CRITICAL, "effectlog")  # pytest would keep the logged errors.
    baskets.clear()
    with EffectLog(":memory:") as log:
        yield log
    contexts.clear()


def printed(call):
    with pytest.raises((RunFailed, RunHeld)) as raised:
        call()
    return "".join(traceback.format_exception(raised.value))


@each_call
def test_a_post_mortem_stands_in_the_frame_that_raised(log, call, kind):
    with pytest.raises(kind) as raised:
        call(log)
    screen = io.StringIO()
    debugger = pdb.Pdb(
        stdin=io.StringIO("p basket.cents\ncontinue\n"), stdout=screen, nosigint=True, readrc=False
    )
    debugger.reset()
    debugger.interaction(None, raised.tb)
    assert "(Pdb) 1999" in screen.getvalue()
    assert isinstance(raised.value.__cause__, ZeroDivisionError) == (kind is RunHeld)


@each_call
def test_no_variable_of_the_task_outlives_its_error(log, call, kind):
    with pytest.raises(kind) as raised:
        call(log)
    log.sync.list_runs()  # The loop has then left the callback that delivered the error.
    gc.collect()
    assert len(baskets) == 1
    del raised
    gc.collect()
    assert (len(baskets), bool(contexts)) == (0, True)


def test_a_failure_prints_its_line_once_whether_or_not_it_is_a_replay(log):
    assert [printed(fails).count("basket.cents / 0") for _ in range(2)] == [1, 1]


def test_a_call_that_finds_the_run_held_prints_the_line_too(log):
    with contextlib.suppress(RunHeld):
        is_held()
    assert "basket.cents / 0" in printed(is_held)


@durable_task(key="order", retry="caller")
def fails_in_a_handler(how):
    try:
        divide()
    except ZeroDivisionError as error:
        if how == "context":
            raise LookupError  # noqa: B904 - the implicit chain
        first = error
    raise ExceptionGroup("all", [first]) if how == "group" else LookupError from (
        first if how == "cause" else None
    )


@pytest.mark.parametrize("how", ["context", "cause", "group"])
def test_an_earlier_error_stays_in_the_chain(log, how):
    assert "basket.cents / 0" in printed(lambda: fails_in_a_handler(how))


WITH_SENTRY = """
import contextlib, json, logging, sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration
from effectlog import EffectLog, EffectLogError, Retry, durable_task, effect

class Printer(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            first = event["exception"]["values"][0]
            frame = first["stacktrace"]["frames"][-1]
            print(json.dumps([first["type"], frame["function"], frame.get("vars")]))

sentry_sdk.init(transport=Printer(), auto_enabling_integrations=False, {options})

@effect(key="charge", in_doubt="hold")
def charge(cents):
    return cnets

@durable_task(key="order", retry="caller")
def pay(cents):
    return charge(cents) if cents else 1 / cents

def in_worker(cents):
    with log.sync.worker(), contextlib.suppress(EffectLogError):
        log.sync.enqueue(pay, cents).result()

with EffectLog(":memory:") as log:
    {call}
"""
LOGS = "integrations=[LoggingIntegration(event_level=logging.{})]"
DIVISION, TYPO = ["ZeroDivisionError", "pay", {"cents": "0"}], ["NameError", "charge", {"cents": "7"}]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("call", "options", "events"),
    [
        ("pay(0)", "", [DIVISION]),
        ("pay(7)", "", [TYPO]),
        ("pay(7)", "data_collection={'stack_frame_variables': False}", [[*TYPO[:2], None]]),
        ("in_worker(0)", LOGS.format("ERROR"), [DIVISION]),
        ("in_worker(7)", LOGS.format("ERROR"), []),
        ("in_worker(7)", LOGS.format("WARNING"), [TYPO]),
    ],
)
def test_sentry_gets_the_frame_that_raised(call, options, events, tmp_path):
    done = run_snippet(WITH_SENTRY.format(call=call, options=options), tmp_path)
    assert [json.loads(line) for line in done.stdout.splitlines()] == events, done.stderr
    assert done.returncode == call.startswith("pay"), done.stderr


class Problems(Exception):
    def __len__(self):
        return 0


@durable_task(key="order", retry="caller")
def has_problems():
    raise Problems


def test_a_falsy_error_is_no_success(log):
    with pytest.raises(Problems):
        has_problems()
