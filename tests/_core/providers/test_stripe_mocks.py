"""Danger: a test that mocks Stripe sees what production doesn't, or an unseen write is taken for a mock."""

from __future__ import annotations

import functools
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any
from unittest.mock import Mock, patch

import pytest
import requests
import stripe
from support.own_log import log
from support.stripe_server import StripeServer, stripe_server

from effectlog import EffectLog, EffectLogWarning, Retry, RunFailed, RunHeld, durable_task, effect
from effectlog._core.providers import stripe_sdk
from effectlog.clients.requests import carry_key
from effectlog.destinations import STRIPE, STRIPE_V2
from effectlog.testing import crash_matrix

__all__ = ["log"]
CONTRACT = STRIPE.replace(settle=0)
DECLINE = stripe.CardError("declined", None, "card_declined")


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[StripeServer]:
    with stripe_server() as serving, requests.Session() as session:
        settings = {"api_key": "sk_test_x", "api_base": serving.url, "max_network_retries": 0}
        for name, value in (
            settings | {"default_http_client": stripe.RequestsClient(session=session)}
        ).items():
            monkeypatch.setattr(stripe, name, value)
        yield serving


def task_of(function: Callable[[], Any], **options: Any) -> Any:
    name = uuid.uuid4().hex

    @durable_task(key="one", name=name, retry=Retry(delay=0))
    @effect(key="refund", name=name, **{"destination": CONTRACT} | options)
    def task() -> None:
        function()

    return task


async def outcome(log: EffectLog, task: Any) -> tuple[str, str, bool, int]:
    """Call the task. Return its run's state, and its effect's state, finality and requests."""
    with suppress(RunFailed, RunHeld):
        await log.run(task)
    (run,) = await log.list_runs(task=task)
    (one,) = (await log.run_service.stored(run.id)).effects
    return run.state, one.state, one.final, one.requests


def by_resource() -> None:
    stripe.Refund.create(amount=5)


def by_checkout() -> None:
    stripe.checkout.Session.create(mode="payment")


def by_service() -> None:
    stripe.StripeClient("sk_test_x").v1.refunds.create({"amount": 5})


@contextmanager
def monkeypatched(owner: Any, name: str, value: Any) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(owner, name, value)
        yield


def fake_class(answer: Callable[..., Any]) -> type:
    return type("FakeRefund", (), {"create": staticmethod(answer)})


@contextmanager
def autospec_of_class(answer: Callable[..., Any]) -> Iterator[None]:
    with patch("stripe.Refund", autospec=True) as refund:
        refund.create.side_effect = answer
        yield


MOCKS: dict[str, tuple[Callable[[], None], Callable[[Any], AbstractContextManager[Any]]]] = {
    "method": (by_resource, lambda fake: patch("stripe.Refund.create", side_effect=fake)),
    "autospec": (by_resource, lambda fake: patch("stripe.Refund.create", autospec=True, side_effect=fake)),
    "class": (by_resource, lambda fake: patch("stripe.Refund", **{"create.side_effect": fake})),
    "class by autospec": (by_resource, autospec_of_class),
    "nested method": (by_checkout, lambda fake: patch("stripe.checkout.Session.create", side_effect=fake)),
    "nested class": (by_checkout, lambda fake: patch("stripe.checkout.Session", fake_class(fake))),
    "package": (by_checkout, lambda fake: patch("stripe.checkout", **{"Session.create.side_effect": fake})),
    "service": (by_service, lambda fake: patch("stripe.RefundService.create", side_effect=fake)),
    "service by autospec": (
        by_service,
        lambda fake: patch("stripe.RefundService.create", autospec=True, side_effect=fake),
    ),
    "client": (
        by_service,
        lambda fake: patch("stripe.StripeClient", **{"return_value.v1.refunds.create.side_effect": fake}),
    ),
    "function": (by_resource, lambda fake: monkeypatched(stripe.Refund, "create", fake)),
    "class method": (by_resource, lambda fake: monkeypatched(stripe.Refund, "create", classmethod(fake))),
    "fake class": (by_resource, lambda fake: monkeypatched(stripe, "Refund", fake_class(fake))),
}


def succeeds(*_: Any, **__: Any) -> dict[str, str]:
    return {"id": "re_1"}


def declines(*_: Any, **__: Any) -> None:
    raise stripe.CardError("declined", None, "card_declined")


@pytest.mark.parametrize("way", MOCKS)
async def test_a_mocked_success_is_quiet_and_a_mocked_decline_is_final(way: str, log: EffectLog) -> None:
    function, mocked = MOCKS[way]
    with mocked(succeeds):
        assert await outcome(log, task_of(function)) == ("succeeded", "completed", False, 1)
    with mocked(declines):
        assert await outcome(log, task_of(function)) == ("failed", "failed", True, 1)


def wraps() -> None:
    try:
        by_resource()
    except stripe.StripeError as error:
        raise LookupError from error


@pytest.mark.parametrize(
    ("function", "options"),
    [
        (by_resource, {}),
        (by_resource, {"in_doubt": "hold"}),
        (wraps, {}),
        (lambda: stripe.Refund.create(idempotency_key="mine"), {"own_key": True}),
    ],
    ids=["default", "hold", "wrapped", "own key"],
)
async def test_a_mocked_error_ends_as_the_real_one_does(
    function: Any, options: dict[str, Any], server: StripeServer, log: EffectLog
) -> None:
    errors = {
        400: stripe.InvalidRequestError("no", None),
        401: stripe.AuthenticationError("no"),
        402: stripe.CardError("no", None, "card_declined"),
        403: stripe.PermissionError("no"),
        429: stripe.RateLimitError("no"),
        500: stripe.APIError("no"),
    }
    for status, error in errors.items():
        server.refusals, server.stored = [status] * 3, {}
        real = await outcome(log, task_of(function, **options))
        with patch("stripe.Refund.create", side_effect=error):
            assert await outcome(log, task_of(function, **options)) == real, status


async def test_a_mocked_decline_proves_nothing_under_the_contract_of_v2(log: EffectLog) -> None:
    with patch("stripe.Refund.create", declines):
        task = task_of(by_resource, destination=STRIPE_V2, in_doubt="hold")
        assert await outcome(log, task) == ("held", "started", False, 1)


async def test_an_async_mocks_decline_reaches_the_caller_after_one_call(log: EffectLog) -> None:
    @durable_task(key="one")
    @effect(key="refund", destination=CONTRACT)
    async def refund() -> None:
        await stripe.Refund.create_async(amount=5)

    with patch("stripe.Refund.create_async", side_effect=DECLINE) as create, pytest.raises(stripe.CardError):
        await refund()
    assert create.await_count == 1


@pytest.mark.slow
def test_the_crash_matrix_passes_under_a_mock_and_names_one_that_it_cannot_see() -> None:
    with patch("stripe.Refund.create", succeeds):
        crash_matrix(task_of(by_resource), faults=("crash",)).raise_if_unsafe()
    report = crash_matrix(task_of(Mock()), faults=("crash",))
    with pytest.raises(AssertionError, match=r"(?s)would happen 2 times.*mock a method of the SDK"):
        report.raise_if_unsafe()


async def test_a_mock_that_hides_the_sdk_warns_and_the_advised_mock_is_quiet(log: EffectLog) -> None:
    with (
        patch(f"{__name__}.stripe"),
        pytest.warns(EffectLogWarning, match=r'patch\("stripe.Refund.create"\)'),
    ):
        await log.run(task_of(by_resource))
    with patch("stripe.Refund.create"):
        await log.run(task_of(by_resource))


def posts(session: requests.Session) -> None:
    with session:
        session.post(f"{stripe.api_base}/v1/charges", headers={"Idempotency-Key": uuid.uuid4().hex})


def on_a_thread() -> None:
    with ThreadPoolExecutor(1) as pool:
        pool.submit(by_resource).result()


def unpatched() -> None:
    with patch.object(stripe_sdk, "current_request", return_value=None):
        by_resource()


@pytest.mark.parametrize("write", [lambda: posts(requests.Session()), on_a_thread, unpatched])
@pytest.mark.parametrize("error", [DECLINE, ValueError()], ids=["decline", "own check"])
async def test_without_a_mock_an_error_after_an_unseen_write_holds_the_run(
    write: Callable[[], None], error: Exception, server: StripeServer, log: EffectLog
) -> None:
    def function() -> None:
        write()
        raise error.with_traceback(None)

    assert await outcome(log, task_of(function, in_doubt="hold")) == ("held", "started", False, 1)
    assert len(server.applied) == 1


async def test_a_mocked_decline_after_another_providers_write_holds_the_run(
    server: StripeServer, log: EffectLog
) -> None:
    def function() -> None:
        posts(carry_key(requests.Session()))
        by_resource()

    with patch("stripe.Refund.create", declines):
        assert await outcome(log, task_of(function, in_doubt="hold")) == ("held", "started", False, 1)


async def test_the_functions_own_error_under_a_mock_holds_the_run(log: EffectLog) -> None:
    with patch("stripe.Refund.create", succeeds):
        task = task_of(lambda: int("five"), in_doubt="hold")
        assert await outcome(log, task) == ("held", "started", False, 1)


@pytest.mark.slow
async def test_the_whole_sdk_with_a_subclass_and_a_tracers_wrapper_is_no_mock(log: EffectLog) -> None:
    for name in getattr(stripe, "_import_map", ()):  # Older releases load everything at once.
        with suppress(Exception):
            getattr(stripe, name)

    class OwnRefund(stripe.Refund):
        def describe(self) -> None: ...

    create = stripe.RefundService.create
    traced = functools.wraps(create)(lambda *args: create(*args))  # noqa: PLW0108 - it must be a wrapper
    with patch.object(stripe.RefundService, "create", traced):
        assert await outcome(log, task_of(declines, in_doubt="hold")) == ("held", "started", False, 1)
