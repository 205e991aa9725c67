"""Danger: a task passes its matrix with the test's context, and a worker pays for the default tenant."""

from __future__ import annotations

import asyncio
import contextlib
import decimal
import logging
import random
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import pytest
from opentelemetry import trace

from effectlog import Retry, current_attempt, current_log, durable_task, effect, operation_id
from effectlog.codec import JsonCodec
from effectlog.testing import crash_matrix, run_matrix

tenant = ContextVar("tenant", default="default")
account: ContextVar[str] = ContextVar("account")
CRASH = ("crash",)
AT_ONCE = Retry(delay=0.001)
LACKS = "a later attempt lacks the caller's context variable 'tenant', as it would in a worker, so "
seen: list[tuple[int, str]] = []


@contextlib.contextmanager
def as_acme() -> Iterator[None]:
    tokens = tenant.set("acme"), account.set("DE02")
    try:
        yield
    finally:
        tenant.reset(tokens[0])
        account.reset(tokens[1])


@pytest.fixture(autouse=True)
def _nothing_seen() -> None:
    seen.clear()


@effect(key="pay")
def pay() -> None:
    operation_id()
    seen.append((current_attempt().number, tenant.get()))


@effect(key="pay")
async def pay_async() -> None:
    await asyncio.to_thread(pay.__wrapped__)


@effect(key="mail")
def mail(to: str) -> str:
    return operation_id()


@durable_task(retry=AT_ONCE)
def pays() -> None:
    pay()


@durable_task(retry=AT_ONCE)
async def pays_async() -> None:
    await pay_async()


@durable_task(retry=AT_ONCE)
def pays_once() -> None:
    mail("ada")
    pays.once("payment")


@durable_task(retry=AT_ONCE)
def pays_by_a_child() -> None:
    current_log().sync.enqueue(pays.with_options(idempotency_key="payment")).result()


def context_problems(report: Any) -> list[str]:
    return [problem for problem in report.problems if "context variable" in problem]


@pytest.mark.parametrize("faults", ["crash", "stale owner", "lost answer", "destination down"])
@pytest.mark.parametrize("task", [pays, pays_async])
def test_an_effect_that_sees_another_tenant_is_reported(task: Any, faults: str) -> None:
    with as_acme():
        report = crash_matrix(task, faults=(faults,))
    assert set(seen) == {(1, "acme"), (2, "default")}
    (problem,) = report.problems
    assert problem.startswith(
        f"{LACKS}an effect reads another value: declare the variable with effectlog.carry"
    )
    assert "EffectLog(around=)" in problem
    assert sys.getprofile() is threading.getprofile() is None


@pytest.mark.parametrize("task", [pays_once, pays_by_a_child])
def test_the_runs_that_a_later_attempt_starts_lack_it_too(task: Any) -> None:
    with as_acme():
        (problem,) = crash_matrix(task, faults=CRASH).problems
    assert problem.startswith(LACKS)
    assert (1, "default") in seen


async def test_an_async_test_hands_its_context_to_the_first_attempt() -> None:
    with as_acme():
        assert context_problems(crash_matrix(pays, faults=CRASH))
        assert context_problems(await run_matrix(pays, faults=CRASH))
    assert set(seen) == {(1, "acme"), (2, "default")}


@durable_task(retry=AT_ONCE)
def mails() -> None:
    pay_nothing()
    mail(tenant.get())


@effect(key="nothing")
def pay_nothing() -> None:
    operation_id()


@durable_task(retry=AT_ONCE)
def greets() -> str:
    return f"hello {tenant.get()}"


@durable_task(retry=AT_ONCE)
def branches() -> None:
    if tenant.get() == "acme":
        mail("ada")


@durable_task(retry=AT_ONCE)
def hands_on() -> None:
    pay_nothing()
    current_log().sync.enqueue(mails_to.with_options(idempotency_key="child"), tenant.get())


@durable_task(retry=AT_ONCE)
def mails_to(to: str) -> None:
    mail(to)


@pytest.mark.parametrize(
    ("task", "part"),
    [
        (mails, "the arguments of effect 'mail'"),
        (greets, "the outcome of the run"),
        (branches, "the arguments of effect 'mail'"),
        (hands_on, f"the arguments of run {mails_to.spec.name} 'child'"),
    ],
)
def test_a_body_that_behaves_differently_is_reported(task: Any, part: str) -> None:
    with as_acme():
        report = crash_matrix(task, faults=CRASH)
        assert context_problems(report)[0].startswith(f"{LACKS}there is a difference in {part}:")
        cured = crash_matrix(task, faults=CRASH, around=as_acme)
    cured.raise_if_unsafe()
    assert [result.fault for result in report.results] == [result.fault for result in cured.results]


@durable_task(retry=AT_ONCE)
def needs_an_account() -> None:
    mail(account.get())


def test_an_error_names_only_the_variable_that_was_read() -> None:
    with as_acme():
        assert "variable 'account', as" in context_problems(crash_matrix(needs_an_account, faults=CRASH))[0]


@pytest.mark.slow
def test_a_process_that_is_killed_begins_with_the_context() -> None:
    with as_acme():
        assert "'account'" in context_problems(crash_matrix(needs_an_account, faults=CRASH, kill=True))[0]


CARRIES = """
from contextvars import ContextVar
from effectlog import carry, durable_task, effect, operation_id
from effectlog.testing import crash_matrix

class Here:
    tenant = carry(ContextVar("tenant", default="default"))

@effect(key="pay")
def pay():
    operation_id()
    print(Here.tenant.get(), flush=True)

@durable_task(key="order:{order}")
def buy(order):
    pay()

if __name__ == "__main__":
    Here.tenant.set("acme")
    crash_matrix(buy, "A-42").raise_if_unsafe()
    crash_matrix(buy, "A-42", faults=("crash",), kill=True).raise_if_unsafe()
"""


@pytest.mark.slow
def test_a_carried_variable_reaches_every_attempt(tmp_path: Path) -> None:
    """In a process of its own, because ``carry`` holds for all later runs of a process."""
    (tmp_path / "shop.py").write_text(CARRIES)
    done = subprocess.run(
        [sys.executable, "shop.py"], cwd=tmp_path, stdout=subprocess.PIPE, text=True, check=True
    )
    assert set(done.stdout.split()) == {"acme"}


class AddsTenant(logging.Filter):
    def filter(self, record: logging.LogRecord) -> bool:
        record.tenant = tenant.get()
        return False


@effect(key="price")
def price() -> str:
    logging.getLogger("priced").warning("a price")
    with trace.get_tracer("shop").start_as_current_span("price"):
        return f"{decimal.Decimal(1) / 4} {operation_id()}"


@durable_task(retry=AT_ONCE)
def only_looks() -> float:
    tenant.get()
    price()
    return random.random()


def test_a_read_that_changes_nothing_is_no_problem(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logging.getLogger("priced"), "filters", [AddsTenant()])
    span = trace.NonRecordingSpan(trace.SpanContext(7, 7, is_remote=False))
    with as_acme(), decimal.localcontext(prec=9), trace.use_span(span):
        crash_matrix(only_looks, faults=CRASH).raise_if_unsafe()


def test_a_variable_that_has_its_default_is_not_missed() -> None:
    token = tenant.set("default")
    try:
        crash_matrix(pays, faults=CRASH).raise_if_unsafe()
    finally:
        tenant.reset(token)


@pytest.mark.framework
def test_a_flask_task_needs_its_application_around_it() -> None:
    flask = pytest.importorskip("flask")
    app = flask.Flask("shop")

    @durable_task(retry=AT_ONCE)
    def names_the_shop() -> None:
        mail(flask.current_app.name)

    with app.app_context():
        assert "'flask.app_ctx'" in context_problems(crash_matrix(names_the_shop, faults=CRASH))[0]
        crash_matrix(names_the_shop, faults=CRASH, around=app.app_context).raise_if_unsafe()


@pytest.mark.framework
def test_a_librarys_variable_is_reported_only_if_it_makes_a_difference() -> None:
    local = pytest.importorskip("asgiref.local").Local()

    @effect(key="render")
    async def render(shown: bool) -> str:
        operation_id()
        language = getattr(local, "language", "en")
        return language if shown else ""

    @durable_task(retry=AT_ONCE)
    async def renders(shown: bool) -> None:
        await render(shown)

    async def in_german(shown: bool) -> Any:
        local.language = "de"
        return await run_matrix(renders, shown, faults=CRASH)

    asyncio.run(in_german(False)).raise_if_unsafe()
    (problem,) = asyncio.run(in_german(True)).problems
    assert "difference in the outcome of effect 'render'" in problem


class Counting(JsonCodec):
    encoded = 0

    def encode(self, value: Any) -> bytes:
        self.encoded += 1
        return super().encode(value)


@durable_task(retry=AT_ONCE)
def transcodes(codec: str | None = "h264") -> None:
    assert codec is None


def test_the_log_gets_the_codec_unless_the_task_has_such_a_parameter() -> None:
    crash_matrix(mails_to, "ada", faults=CRASH, codec=(codec := Counting())).raise_if_unsafe()
    assert codec.encoded
    crash_matrix(transcodes, codec=None, faults=CRASH).raise_if_unsafe()
