"""Danger: a refusal of Stripe is resent in vain, or is taken for proof although another write was applied."""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import sys
import threading
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import httpx
import pytest
import requests
import stripe
import tenacity
from requests.adapters import HTTPAdapter, Retry
from support.cards import lending
from support.earlier import let_pass
from support.own_log import log
from support.own_stripe import server
from support.released_builds import FOURTH, ROOT, environment_of
from support.stripe_server import StripeServer

from effectlog import (
    Applied,
    EffectConflict,
    EffectFailed,
    EffectLog,
    RunFailed,
    RunHeld,
    current_attempt,
    durable_task,
    effect,
)
from effectlog._core.providers import stripe_sdk
from effectlog.clients.failures import NOT_SENT, NOT_SENT_STRIPE
from effectlog.clients.httpx import EffectKeyTransport
from effectlog.clients.stripe import request_options
from effectlog.destinations import STRIPE, STRIPE_V2

__all__ = ["log", "server"]
# The oldest SDK passes its body to httpx in a deprecated way.
pytestmark = pytest.mark.filterwarnings("ignore:Use 'content=:DeprecationWarning")
CONTRACT = STRIPE.replace(settle=0)
DEFAULT_RETRIES = stripe.max_network_retries


class PaymentError(Exception):
    pass


def task_of(function: Callable[[], Any], **options: Any) -> Any:
    name = uuid.uuid4().hex

    @effect(key="pay", name=name, **{"destination": CONTRACT} | options)
    def pay() -> None:
        function()

    return durable_task(key="one", name=name, retry="caller")(lambda: pay())  # noqa: PLW0108 - no effect


async def outcome(log: EffectLog, task: Any) -> str:
    """Call the task, and say what is recorded of its effect."""
    with suppress(RunFailed, RunHeld):
        await log.run(task)
    (run,) = await log.list_runs(task=task)
    (one,) = (await log.run_service.stored(run.id)).effects
    if run.state == "held":
        return "held"
    return "final" if one.final else {"failed": "not applied", "started": "doubt"}.get(one.state, one.state)


def charge(**options: Any) -> None:
    stripe.Charge.create(amount=5, **options)


def charge_and_transfer() -> None:
    charge()
    stripe.Transfer.create(amount=4)


def wrapped() -> None:
    try:
        charge()
    except stripe.StripeError as error:
        raise PaymentError(error.code) from error


def falls_back(to: Callable[[], Any]) -> Callable[[], None]:
    def pay() -> None:
        try:
            charge()
        except stripe.StripeError:
            to()

    return pay


def raises(error: type[Exception]) -> Callable[[], None]:
    def request() -> None:
        raise error

    return request


def v2() -> None:
    stripe.StripeClient(
        "sk_test_x", base_addresses={"api": stripe.api_base}, http_client=stripe.default_http_client
    ).raw_request("post", "/v2/core/accounts")


def charge_by_httpx_and_transfer() -> None:
    with httpx.Client(transport=EffectKeyTransport()) as client:
        client.post(f"{stripe.api_base}/v1/charges")
    stripe.Transfer.create(amount=4)


def charge_in_a_thread_and_transfer() -> None:
    with ThreadPoolExecutor(1) as pool:
        pool.submit(charge).result()
    stripe.Transfer.create(amount=4)


LOST = "lost"
CASES: dict[str, tuple[Callable[[], Any], list[Any], dict[str, Any], str]] = {
    "402": (charge, [402], {}, "final"),
    "402 as the cause": (wrapped, [402], {}, "final"),
    "402 for the operation id": (lambda: charge(**request_options()), [402], {}, "final"),
    "402 for an own key": (lambda: charge(idempotency_key="mine"), [402], {}, "not applied"),
    "402 in not_applied": (charge, [402], {"not_applied": stripe.CardError}, "not applied"),
    "402 after a 402": (falls_back(charge), [402, 402], {}, "final"),
    "402 after a 429": (falls_back(charge), [429, 402], {}, "final"),
    "402 as the context": (falls_back(raises(TimeoutError)), [402], {}, "doubt"),
    "402 without a contract": (charge, [402], {"destination": None, "in_doubt": "resend"}, "doubt"),
    "402 under the contract of v2": (charge, [402], {"destination": STRIPE_V2}, "doubt"),
    "400": (charge, [400], {}, "not applied"),
    "400 as the cause": (wrapped, [400], {}, "not applied"),
    "400 of v2": (v2, [400], {}, "doubt"),
    "401": (charge, [401], {}, "not applied"),
    "404": (charge, [404], {}, "not applied"),
    "404 of a read": (lambda: stripe.Customer.retrieve("cus_1"), [], {}, "not applied"),
    "424": (charge, [424], {}, "doubt"),
    "429 as the cause": (wrapped, [429], {}, "not applied"),
    "429 under hold": (charge, [429], {"in_doubt": "hold"}, "held"),
    "429 under hold with NOT_SENT": (
        charge,
        [429],
        {"in_doubt": "hold", "not_applied": NOT_SENT},
        "held",
    ),
    "401 twice under tenacity": (
        tenacity.retry(stop=tenacity.stop_after_attempt(2), reraise=True)(charge),
        [401, 401],
        {"in_doubt": "hold"},
        "not applied",
    ),
    "429 of v2": (v2, [429], {}, "doubt"),
    "429 after a write": (charge_and_transfer, [None, 429], {}, "doubt"),
    "429 after another client's write": (charge_by_httpx_and_transfer, [None, 429], {}, "doubt"),
    "500": (charge, [500], {}, "doubt"),
    "500 in not_applied": (charge, [500], {"not_applied": stripe.APIError}, "not applied"),
    "no answer in not_applied": (charge, [LOST], {"not_applied": stripe.APIConnectionError}, "not applied"),
    "400 after a write": (charge_and_transfer, [None, 400], {}, "doubt"),
    "400 after another client's write": (charge_by_httpx_and_transfer, [None, 400], {}, "doubt"),
    "400 after an unbound thread's write": (charge_in_a_thread_and_transfer, [None, 400], {}, "not applied"),
    "401 after a write": (charge_and_transfer, [None, 401], {}, "doubt"),
    "402 after a write": (charge_and_transfer, [None, 402], {}, "doubt"),
    "not_applied after a write": (
        charge_and_transfer,
        [None, 402],
        {"not_applied": stripe.CardError},
        "doubt",
    ),
    "final after a write": (charge_and_transfer, [None, 402], {"final": stripe.CardError}, "final"),
    "404 of a read after a write": (lambda: (charge(), stripe.Customer.retrieve("cus_1")), [], {}, "doubt"),
    "402 after a 409": (falls_back(charge), [409, 402], {}, "doubt"),
    "402 after a 500": (falls_back(charge), [500, 402], {}, "doubt"),
    "402 after no answer": (falls_back(stripe.Transfer.create), [LOST, 402], {}, "doubt"),
    "another provider's refusal after no answer": (
        falls_back(raises(ConnectionRefusedError)),
        [LOST],
        {"not_applied": ConnectionRefusedError},
        "doubt",
    ),
    "400 for the SDK's retry": (lambda: charge(max_network_retries=1), [LOST, 400], {}, "doubt"),
    "not_applied for the SDK's retry": (
        lambda: charge(max_network_retries=1),
        [LOST, 400],
        {"not_applied": stripe.InvalidRequestError},
        "doubt",
    ),
    "402 for the SDK's retry": (lambda: charge(max_network_retries=1), [500, 402], {}, "final"),
}


@pytest.mark.parametrize("case", CASES)
async def test_what_an_error_proves(case: str, server: StripeServer, log: EffectLog) -> None:
    function, answers, options, expected = CASES[case]
    server.refusals, server.loses = [None if one == LOST else one for one in answers], answers.count(LOST)
    assert await outcome(log, task_of(function, **options)) == expected
    assert not server.refusals


async def test_writes_that_never_connected_leave_no_doubt(
    server: StripeServer, log: EffectLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setattr(stripe, "api_base", f"http://127.0.0.1:{closed.getsockname()[1]}")
        assert await outcome(log, task_of(falls_back(charge), not_applied=NOT_SENT_STRIPE)) == "not applied"


@pytest.mark.parametrize(("function", "kind"), [(charge, stripe.CardError), (wrapped, PaymentError)])
@pytest.mark.parametrize("final", [(), KeyError])
async def test_a_decline_keeps_its_class_in_a_replay(
    function: Any, kind: type[Exception], final: Any, server: StripeServer, log: EffectLog
) -> None:
    name, caught = uuid.uuid4().hex, []
    pay = effect(key="pay", name=name, destination=CONTRACT, final=final)(function)

    @durable_task(key="one", name=name, retry="caller")
    def task() -> None:
        try:
            pay()
        except kind as error:
            caught.append(error)
        raise TimeoutError

    server.refusals = [402]
    for _ in range(2):
        with pytest.raises(TimeoutError):
            await asyncio.to_thread(task)
    assert len(server.keys) == 1
    assert [(error.__cause__ if kind is PaymentError else error).code for error in caught] == [
        "card_declined"
    ] * 2
    assert all(isinstance(error, EffectFailed) and not isinstance(error, KeyError) for error in caught)


async def test_a_refusal_beside_an_open_read_leaves_a_doubt(server: StripeServer, log: EffectLog) -> None:
    reading, ended = threading.Event(), threading.Event()

    class Slow(stripe.HTTPClient):
        name = "slow"

        def request(self, *_: Any, **__: Any) -> Any:
            reading.set()
            ended.wait()
            return "{}", 200, {}

    def pay() -> None:
        customers = stripe.StripeClient("sk_test_x", http_client=Slow()).v1.customers
        pool.submit(current_attempt().bind(customers.retrieve), "cus_1")  # Its code may write next.
        reading.wait()
        charge()

    server.refusals = [400]
    with ThreadPoolExecutor(1) as pool:
        try:
            assert await outcome(log, task_of(pay)) == "doubt"
        finally:
            ended.set()


@pytest.mark.parametrize(("answer", "expected"), [(402, "final"), (None, "completed")])
async def test_another_requests_write_on_a_new_thread_changes_nothing(
    answer: int | None, expected: str, server: StripeServer, log: EffectLog
) -> None:
    began, served = threading.Event(), threading.Event()

    def pay() -> None:
        began.set()
        served.wait()
        charge()

    server.refusals = [None, answer]
    paying = asyncio.create_task(outcome(log, task_of(pay)))
    await asyncio.to_thread(began.wait)
    with ThreadPoolExecutor(1) as other_request:
        other_request.submit(charge).add_done_callback(lambda _: served.set())
    assert await paying == expected


async def test_a_400_keeps_its_key(server: StripeServer, log: EffectLog) -> None:
    server.refusals, task = [400], task_of(charge)
    assert [await outcome(log, task) for _ in range(2)] == ["not applied", "completed"]
    assert server.keys[0] == server.keys[1]


@pytest.mark.parametrize("status", [400, 402, 403, 429])
async def test_a_refusal_settles_no_earlier_doubt(status: int, server: StripeServer, log: EffectLog) -> None:
    server.refusals, server.loses, task = [None, status], 1, task_of(charge)
    assert [await outcome(log, task) for _ in range(2)] == ["doubt", "doubt"]


async def test_a_misused_key_holds_the_run(server: StripeServer, log: EffectLog) -> None:
    server.loses, task = 1, task_of(lambda: charge(description=str(len(server.keys))))
    assert [await outcome(log, task) for _ in range(2)] == ["doubt", "held"]


async def test_a_charge_before_a_401_is_not_sent_again_a_day_later(
    server: StripeServer, log: EffectLog, tmp_path: Path
) -> None:
    server.refusals, task = [None, 401], task_of(charge_and_transfer)
    assert await outcome(log, task) == "doubt"
    (doubt,) = await log.list_doubts()
    assert "an earlier write to Stripe may have been applied" in doubt.effect.error.message
    let_pass(str(tmp_path / "runs.db"), 86_400)
    assert (await outcome(log, task), len(server.keys)) == ("held", 2)


@pytest.mark.parametrize("way", ["requests", "httpx", "async"])
@pytest.mark.parametrize(
    ("steps", "tries", "tomorrow"),
    [
        ("write", [429], "completed"),
        ("write", [403], "completed"),
        ("write", ["locked"] * 3, "completed"),
        ("write", ["down"] * 3, "completed"),
        ("write", ["locked", "locked", "down"], "completed"),
        ("read write", [500] * 3, "completed"),
        ("read write", ["down"] * 3, "completed"),
        ("write", [LOST, 429], "held"),
        ("write", [500, 403], "held"),
        ("write", [LOST, "down", "down"], "held"),
        ("write read", [None, 429], "held"),
    ],
    ids=str,
)
async def test_tomorrows_call_is_held_only_if_a_try_may_have_paid(
    way: str,
    steps: str,
    tries: list[Any],
    tomorrow: str,
    server: StripeServer,
    log: EffectLog,
    tmp_path: Path,
    monkeypatch,
) -> None:
    http = stripe.RequestsClient() if way == "requests" else stripe.default_http_client
    suffix, left = "_async" if way == "async" else "", [*tries]
    send = getattr(http, f"request{suffix}")

    def request(method: str, url: str, *args: Any, **options: Any) -> Any:
        if (answer := left.pop(0) if left else None) == "down":
            url = f"http://127.0.0.1:{closed.getsockname()[1]}"
        server.locked, server.loses = answer == "locked", int(answer == LOST)
        status = 429 if server.locked else answer if isinstance(answer, int) else None
        server.refusals, server.read_status = [status], status or 200
        return send(method, url, *args, **options)

    def call(step: str) -> Any:
        return (
            getattr(stripe.Charge, f"create{suffix}")()
            if step == "write"
            else getattr(stripe.Balance, f"retrieve{suffix}")()
        )

    def pay() -> None:
        for step in steps.split():
            call(step)

    async def pay_async() -> None:
        for step in steps.split():
            await call(step)

    monkeypatch.setattr(http, f"request{suffix}", request)
    monkeypatch.setattr(stripe, "default_http_client", http)
    monkeypatch.setattr(stripe, "max_network_retries", DEFAULT_RETRIES)
    paying = effect(key="pay", name=uuid.uuid4().hex, destination=CONTRACT)(pay_async if suffix else pay)
    task = durable_task(key="one", name=uuid.uuid4().hex, retry="caller")(paying)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        await outcome(log, task)
    assert not left
    let_pass(str(tmp_path / "runs.db"), 86_400)
    assert await outcome(log, task) == tomorrow
    assert len(server.applied) == (tries != [500, 403])


@pytest.mark.parametrize("place", ["subclass", "session", "unknown"])
async def test_a_lost_try_leaves_a_doubt_wherever_its_retry_is_decided(
    place: str, server: StripeServer, log: EffectLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Own(stripe.RequestsClient):
        def _should_retry(self, response: Any, *_: Any) -> bool:
            return response is None

    http = Own()
    if place == "session":
        http = stripe.RequestsClient(session=(session := requests.Session()))
        session.mount("http://", HTTPAdapter(max_retries=Retry(1, allowed_methods=None)))
    if place == "unknown":
        http._should_retry = http._should_retry
        del Own._should_retry
        monkeypatch.delattr(stripe.HTTPClient, "_should_retry")
        monkeypatch.setattr(stripe_sdk, "_note_retries", stripe_sdk._note_retries.__wrapped__)  # No cache.
    monkeypatch.setattr(stripe, "default_http_client", http)
    server.refusals, server.loses, task = [None, 400], 1, task_of(charge)
    assert [await outcome(log, task) for _ in range(2)] == ["doubt", "completed"]
    assert len(server.applied) == 1


async def test_the_sdk_works_with_a_mocked_session(server: StripeServer, log: EffectLog, monkeypatch) -> None:
    session = Mock(request=Mock(return_value=Mock(content=b"{}", status_code=200, headers={})))
    monkeypatch.setattr(stripe, "default_http_client", stripe.RequestsClient(session=session))
    assert (await outcome(log, task_of(charge)), server.keys) == ("completed", [])


# --- Connected accounts -------------------------------------------------------------------------------------


@pytest.mark.parametrize("header", ["stripe_account", "stripe_context"])
async def test_a_resend_that_skips_a_seller_pays_each_once(
    header: str, server: StripeServer, log: EffectLog
) -> None:
    sellers = ["ann", "bob", None, "bob"]

    def pay_out() -> None:
        for seller in sellers:
            charge(**{header: seller})
        if sellers.pop(0) == "ann":
            raise TimeoutError

    task = task_of(pay_out)
    assert [await outcome(log, task) for _ in range(2)] == ["doubt", "completed"]
    assert (len(server.keys), len(server.applied)) == (7, 4)


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ({"stripe_account": "ann"}, {"stripe_context": "org/ann"}, ("completed", 2)),
        ({}, {"stripe_account": "platform"}, ("held", 1)),
    ],
)
async def test_one_account_under_two_names_drops_no_write_in_silence(
    first: Any, second: Any, expected: Any, server: StripeServer, log: EffectLog
) -> None:
    task = task_of(lambda: [charge(**first), charge(**second)])
    assert (await outcome(log, task), len(server.applied)) == expected


@pytest.mark.parametrize(("second", "resend"), [("sk_test_x", "completed"), ("sk_test_y", "held")])
async def test_a_resend_is_held_if_only_their_api_keys_name_the_accounts(
    second: str, resend: str, server: StripeServer, log: EffectLog, caplog: pytest.LogCaptureFixture
) -> None:
    def pay_out() -> None:
        for key in ("sk_test_x", second, second):
            charge(api_key=key)
        if len(server.keys) == 3:
            raise TimeoutError

    task = task_of(pay_out)
    assert [await outcome(log, task) for _ in range(2)] == ["doubt", resend]
    for doubt in await log.list_doubts():
        with pytest.raises(RunHeld) as held:
            await log.run(task)
        assert "resolve it as applied" in "".join(held.value.__notes__)
        await log.resolve(doubt.run_id, "pay", Applied(None), by="Ada")
    assert await outcome(log, task) == "completed"
    assert (len(server.applied), len(server.keys)) == (3, 3 if resend == "held" else 6)
    assert "sk_test" not in caplog.text


@pytest.mark.history
@pytest.mark.slow
@pytest.mark.parametrize(
    ("sellers", "refusals", "starts"),
    [
        ("ann bob", [None, 500], "0.2: in doubt, today: held, today: paid"),
        ("ann bob", [None, 401], "0.2: not applied, today: paid"),
        ("ann bob", [None, 401, None, 500], "0.2: not applied, today: in doubt, today: held, today: paid"),
    ],
)
def test_a_request_of_0_2_is_not_repeated_under_another_key(
    sellers: str, refusals: list[int | None], starts: str, server: StripeServer, tmp_path: Path
) -> None:
    server.refusals = list(refusals)
    command = [sys.executable, ROOT / "tests/apps/stripe_payouts.py", "runs.db", server.url, *sellers.split()]
    for build, expected in (start.split(": ") for start in starts.split(", ")):
        environment = environment_of(FOURTH) if build == "0.2" else os.environ
        done = subprocess.run(
            command, env=environment, cwd=tmp_path, capture_output=True, text=True, check=False
        )
        assert done.stdout == f"{expected}\n", done.stderr
    assert len(server.applied) == 2
    assert set(server.keys) == {name.split()[1] for name in server.applied}


@pytest.mark.parametrize("client", [stripe.RequestsClient, None], ids=["requests", "httpx"])
@pytest.mark.parametrize(
    ("answers", "may_follow"),
    [
        ([402], True),
        ([429], True),
        (["down"] * 3, True),
        ([LOST, "down", "down"], False),
        (["down", LOST, "down"], False),
        (["down", "down", LOST], False),
        ([None, 402], False),  # The decline is that of a second write.
    ],
    ids=str,
)
async def test_another_card_follows_only_if_no_try_of_the_sdk_may_have_paid(
    answers: list[Any], may_follow: bool, client: Any, server: StripeServer, log: EffectLog, monkeypatch
) -> None:
    @lending
    @effect(key="pay", destination=CONTRACT, final=stripe.CardError)
    def pay(card: str) -> None:
        charge(source=card, max_network_retries=2)
        stripe.Transfer.create(amount=4)

    http = client() if client else stripe.default_http_client
    send, left = http.request, [*answers]

    def request(method: str, url: str, *args: Any, **options: Any) -> Any:
        if (answer := left.pop(0) if left else None) == "down":
            url = f"http://127.0.0.1:{closed.getsockname()[1]}"
        server.refusals, server.loses = [answer] if isinstance(answer, int) else [], int(answer == LOST)
        return send(method, url, *args, **options)

    monkeypatch.setattr(http, "request", request)
    monkeypatch.setattr(stripe, "default_http_client", http)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(stripe.StripeError):
            await asyncio.to_thread(pay, "A")
    assert not left
    with nullcontext() if may_follow else pytest.raises(EffectConflict):
        await asyncio.to_thread(pay, "B")
