"""Danger: a provider's 429 calls a person, or is taken for proof although a message has gone out."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from typing import Any
from unittest.mock import patch

import backoff
import boto3
import pytest
import requests
import resend
import urllib3
from botocore.config import Config
from sendgrid import SendGridAPIClient
from support import peers
from support.own_log import log
from support.peers import scripted
from twilio.http.async_http_client import AsyncTwilioHttpClient
from twilio.http.http_client import TwilioHttpClient
from twilio.rest import Client

from effectlog import EffectLog, Retry, RunFailed, RunHeld, caused_by, durable_task, effect
from effectlog.clients.failures import NOT_SENT
from effectlog.clients.requests import carry_key
from effectlog.destinations import RESEND, SENDGRID, SES, SNS_FIFO, SQS_FIFO, TWILIO

__all__ = ["log"]
# Twilio's async client logs in through a deprecated parameter of aiohttp.
pytestmark = pytest.mark.filterwarnings("ignore:.*auth.* is deprecated:DeprecationWarning")
SENT, LOST, BROKEN = (200, "{}"), None, (500, '{"statusCode": 500}')
TOO_MANY = 429, '{"statusCode": 429, "code": 20429, "message": "slow down"}'
THROTTLING = 400, "<ErrorResponse><Error><Code>Throttling</Code></Error></ErrorResponse>"


def messages(url: str, http: Any = None) -> Any:
    client = Client("AC1", "token", http_client=http)
    client.api.base_url = url
    return client.messages


def by_twilio(url: str, retries: Any = None) -> None:
    http = TwilioHttpClient(max_retries=retries)
    http.session.mount("http://", http.session.adapters["https://"])
    messages(url, http).create(to="+1")


def by_twilio_async(url: str, retries: int | None = None) -> None:
    async def send() -> None:
        async with AsyncTwilioHttpClient(max_retries=retries) as http:
            await messages(url, http).create_async(to="+1")

    asyncio.run(send())


def by_sendgrid(url: str) -> None:
    SendGridAPIClient("key", host=url).send({"subject": "hello"})


def by_resend(url: str, *, reads: bool = False) -> None:
    with patch.multiple(resend, api_key="key", api_url=url):
        resend.Emails.send({"subject": "hello"})
        if reads:
            resend.Emails.get("1")


def by_aws(service: str, operation: str, url: str, tries: int = 1) -> None:
    config = Config("eu-west-1", retries={"total_max_attempts": tries}, parameter_validation=False)
    login = {"aws_access_key_id": "id", "aws_secret_access_key": "key"}
    with closing(boto3.client(service, endpoint_url=url, config=config, **login)) as client:
        getattr(client, operation)()


by_ses = partial(by_aws, "ses", "send_email")


def wrapped(url: str) -> None:
    try:
        by_twilio(url)
    except Exception as error:
        raise RuntimeError from error


def tries_twice(url: str) -> None:
    try:
        by_twilio(url)
    except OSError:
        by_twilio(url)


def with_backoff(url: str) -> None:
    backoff.on_exception(backoff.constant, OSError, interval=0)(by_twilio)(url)


def pays_first(url: str) -> None:
    with carry_key(requests.Session(), default_header="Idempotency-Key") as session:
        session.post(url)
    by_twilio(url)


async def is_held(log: EffectLog, send: Callable[[str], Any], *answers: Any, **options: Any) -> bool:
    @durable_task(key="one", name=uuid.uuid4().hex, retry="caller")
    @effect(key="send", name=uuid.uuid4().hex, in_doubt="hold", **options)
    def task() -> None:
        send(url)

    with scripted(*answers) as (url, received), suppress(RunFailed, RunHeld):
        await log.run(task)
    assert len(received) == len(answers)
    (run,) = await log.list_runs(task=task)
    return {"held": True, "failed": False}[run.state]


SDKS = {
    "twilio": (by_twilio, TWILIO, TOO_MANY),
    "twilio async": (by_twilio_async, TWILIO, TOO_MANY),
    "sendgrid": (by_sendgrid, SENDGRID, TOO_MANY),
    "resend": (by_resend, RESEND, TOO_MANY),
    "ses": (by_ses, SES, THROTTLING),
    "ses raw": (partial(by_aws, "ses", "send_raw_email"), SES, THROTTLING),
    "ses v2": (partial(by_aws, "sesv2", "send_email"), SES, TOO_MANY),
    "sqs": (partial(by_aws, "sqs", "send_message"), SQS_FIFO, (400, '{"__type": "RequestThrottled"}')),
    "sns": (partial(by_aws, "sns", "publish"), SNS_FIFO, THROTTLING),
}


@pytest.mark.parametrize("sdk", SDKS)
async def test_a_refusal_is_not_applied_only_where_not_sent_is_declared(sdk: str, log: EffectLog) -> None:
    send, contract, refusal = SDKS[sdk]
    assert not await is_held(log, send, refusal, not_applied=NOT_SENT)
    assert not await is_held(log, send, refusal, not_applied=(KeyError, NOT_SENT), destination=contract)
    assert await is_held(log, send, refusal, not_applied=KeyError, destination=contract)
    assert await is_held(log, send, BROKEN, not_applied=NOT_SENT, destination=contract)


@pytest.mark.parametrize("sdk", SDKS)
async def test_a_refused_connection_is_not_sent(sdk: str, log: EffectLog) -> None:
    with peers.refusing() as port:
        assert not await is_held(
            log, lambda _: SDKS[sdk][0](f"http://127.0.0.1:{port}"), not_applied=NOT_SENT
        )


async def test_a_wrapped_refusal_needs_caused_by(log: EffectLog) -> None:
    assert not await is_held(log, wrapped, TOO_MANY, not_applied=caused_by(KeyError, NOT_SENT))
    assert await is_held(log, wrapped, TOO_MANY, not_applied=(NOT_SENT, caused_by(KeyError)))
    assert await is_held(log, by_twilio, TOO_MANY, not_applied=caused_by(NOT_SENT))


NO_PROOF = {
    "boto3's retry": (partial(by_ses, tries=2), LOST, THROTTLING),
    "twilio's retry": (partial(by_twilio, retries=urllib3.Retry(1, allowed_methods=None)), LOST, TOO_MANY),
    "twilio's async retry": (partial(by_twilio_async, retries=2), BROKEN, TOO_MANY),
    "the function's retry": (tries_twice, LOST, TOO_MANY),
    "backoff's retry": (with_backoff, LOST, TOO_MANY),
    "a payment before": (pays_first, SENT, TOO_MANY),
    "twilio's update": (lambda url: messages(url).create(to="+1").update(body=""), SENT, TOO_MANY),
    "resend's lost answer": (by_resend, LOST),
    "twilio's read": (lambda url: messages(url).create(to="+1").fetch(), SENT, TOO_MANY),
    "sendgrid's read": (lambda url: SendGridAPIClient("key", host=url).client.messages.get(), TOO_MANY),
    "resend's read": (partial(by_resend, reads=True), SENT, TOO_MANY),
    "boto3's read": (partial(by_aws, "ses", "get_send_quota"), THROTTLING),
    "a conflict": (by_twilio, (409, "{}")),
}


@pytest.mark.parametrize("case", NO_PROOF)
async def test_a_refusal_that_may_follow_a_sent_message_holds_the_run(case: str, log: EffectLog) -> None:
    assert await is_held(log, *NO_PROOF[case], not_applied=NOT_SENT)


# --- A lasting refusal --------------------------------------------------------------------------------------

AT_ONCE = Retry(delay=0)
INVALID = 422, '{"statusCode": 422, "code": 21211, "message": "no such address"}'
REJECTED = (
    400,
    "<ErrorResponse><Error><Code>MessageRejected</Code><Message>Limit</Message></Error></ErrorResponse>",
)


def sender(send: Callable[[str], Any], url: str, count: int = 1, **options: Any) -> Any:
    name = uuid.uuid4().hex

    @effect(key=name, name=name, in_doubt="hold", **{"not_applied": NOT_SENT} | options)
    def mail() -> None:
        for _ in range(count):
            send(url)

    return mail


async def ends(log: EffectLog, function: Callable[[], Any]) -> str:
    task = durable_task(key="one", name=uuid.uuid4().hex, retry=AT_ONCE)(function)
    with suppress(RunFailed):
        await log.run(task)
    (run,) = await log.list_runs(task=task)
    return run.state


@pytest.mark.parametrize("retry", [None, AT_ONCE], ids=["the task retries", "the effect too"])
@pytest.mark.parametrize(
    ("send", "refusal", "declared"),
    [
        *((by_twilio, (status, "{}"), NOT_SENT) for status in (400, 404, 413)),
        *((send, INVALID, NOT_SENT) for send in (by_twilio, by_sendgrid, by_resend)),
        (by_ses, REJECTED, NOT_SENT),
        (wrapped, INVALID, caused_by(NOT_SENT)),
    ],
)
async def test_a_refused_second_message_does_not_repeat_the_first(
    send: Any, refusal: Any, declared: Any, retry: Any, log: EffectLog
) -> None:
    sent = (200, "<Sent><SendEmailResult/></Sent>") if send is by_ses else SENT
    with scripted(*[sent, refusal] * 9) as (url, received):
        assert await ends(log, sender(send, url, 2, not_applied=declared, retry=retry)) == "failed"
    assert (len(received), await log.list_doubts()) == (2, [])


@pytest.mark.parametrize("how", ["from", "from None", "group"])
async def test_a_task_that_wraps_the_refusal_is_not_retried(how: str, log: EffectLog) -> None:
    def task() -> None:
        try:
            mail()
        except Exception as error:
            if how == "from None":
                raise LookupError from None
            raise (LookupError() if how == "from" else ExceptionGroup("mails", [error])) from error

    with scripted(*[SENT, INVALID] * 3) as (url, received):
        mail = sender(by_twilio, url, 2)
        assert await ends(log, task) == "failed"
    assert len(received) == 2


@pytest.mark.parametrize("retry", [None, AT_ONCE], ids=["the task retries", "the effect too"])
@pytest.mark.parametrize(
    ("send", "refusal"), [(by_ses, THROTTLING), (by_twilio, TOO_MANY), (by_twilio, (401, "{}"))]
)
async def test_a_refusal_that_may_pass_is_retried(
    send: Any, refusal: Any, retry: Any, log: EffectLog
) -> None:
    sent = (200, "<Sent><SendEmailResult/></Sent>") if send is by_ses else SENT
    with scripted(refusal, sent) as (url, received):
        assert await ends(log, sender(send, url, retry=retry)) == "succeeded"
    assert len(received) == 2


async def test_the_task_is_retried_if_its_first_provider_was_only_down(log: EffectLog) -> None:
    def task() -> None:
        try:
            first()
        except Exception:
            second()

    with scripted(TOO_MANY, INVALID, SENT) as (url, received):
        first, second = sender(by_twilio, url), sender(by_sendgrid, url)
        assert await ends(log, task) == "succeeded"
    assert received[0] == received[2] != received[1]


@pytest.mark.filterwarnings("ignore:.*stays unsent")
async def test_a_task_is_retried_if_its_handler_of_the_refusal_fails(log: EffectLog) -> None:
    errors = [ConnectionError("the database is down")]

    def task() -> None:
        try:
            mail()
        except Exception:
            if errors:
                raise errors.pop()  # noqa: B904 - as the handler's query would

    with scripted(INVALID, INVALID) as (url, _):
        mail = sender(by_twilio, url)
        assert await ends(log, task) == "succeeded"


async def test_an_optional_effect_that_the_task_has_passed_over_causes_no_retry(log: EffectLog) -> None:
    def task() -> None:
        with suppress(Exception):
            optional()
        confirm()
        mail()

    with scripted(TOO_MANY, SENT, *[SENT, INVALID] * 3) as (url, received):
        optional, confirm, mail = (sender(by_twilio, url, count) for count in (1, 1, 2))
        assert await ends(log, task) == "failed"
    assert len(received) == 4


async def test_an_operator_can_retry_a_lasting_refusal(log: EffectLog) -> None:
    with scripted(INVALID, SENT) as (url, received):
        task = durable_task(key="one", name=uuid.uuid4().hex)(sender(by_twilio, url))
        with pytest.raises(RunFailed):
            await log.run(task)
        await log.retry_runs(state="failed")
        await log.run(task)
    assert len(received) == 2
