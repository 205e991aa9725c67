"""Danger: a declared status drops a mail or pays twice, or an undeclared one is taken for proof."""

from __future__ import annotations

from http import HTTPStatus
from typing import Any

import pytest
import requests
from support import peers
from support.executing import executed
from support.on_each_store import log, store
from support.providers import Providers, providers, send, task

from effectlog import ConfigurationError, EffectLog, Retry, caused_by, durable_task, effect
from effectlog.clients.failures import NOT_SENT, http_status
from effectlog.testing import crash_matrix

__all__ = ["log", "providers", "store"]
SENT, TOO_MANY, GONE, MOVED = (200, "{}"), (429, "{}"), (410, "{}"), (303, "{}")
LIMITED = NOT_SENT, http_status(429)


class MailError(Exception):
    pass


def post(url: str, verb: str = "POST") -> None:
    with requests.Session() as session:
        session.trust_env = False
        session.request(verb, url).raise_for_status()


def wrapping(url: str) -> None:
    try:
        post(url)
    except requests.HTTPError as error:
        raise MailError("no mail") from error


async def sending(log: EffectLog, *answers: Any, by: Any = post, retry: Any = None, **options: Any) -> Any:
    """Return the run's state, the requests, and the effect's record."""
    with peers.scripted(*answers) as (url, received):
        mail = effect(key="mail", name="mail", **{"in_doubt": "hold"} | options)(lambda: by(url))
        record = await executed(log, task(mail, retry or Retry(delay=0)))
    return record.state, len(received), record.effects[0]


@pytest.mark.parametrize("given", [(), (200,), (399,), (600,), ("429",), (True,), (429.0,), ([429, 503],)])
def test_only_numbers_from_400_to_599_are_taken(given: Any) -> None:
    with pytest.raises(ConfigurationError, match="give numbers from 400 to 599"):
        http_status(*given)


def test_the_matcher_is_named_by_its_numbers_and_cant_be_raised() -> None:
    with pytest.raises(TypeError, match=r"^http_status\(429, 503\) is for final="):
        http_status(HTTPStatus.TOO_MANY_REQUESTS, 503)()


@pytest.mark.parametrize("status", [500, 502, 504])
@pytest.mark.parametrize("form", [lambda one: one, caused_by], ids=["plain", "caused_by"])
def test_a_status_that_may_follow_the_work_is_refused_in_not_applied(status: int, form: Any) -> None:
    with pytest.raises(ConfigurationError, match=f"not_applied= can't have the status {status}"):
        effect(key="pay", not_applied=(NOT_SENT, form(http_status(429, status))))(lambda: None)
    effect(key="pay", final=form(http_status(status)))(lambda: None)


@pytest.mark.parametrize("entry", [http_status(429), caused_by(http_status(429))], ids=["plain", "caused_by"])
async def test_an_error_that_is_raised_from_the_clients_matches(log: EffectLog, entry: Any) -> None:
    assert (await sending(log, TOO_MANY, SENT, by=wrapping, not_applied=entry))[:2] == ("succeeded", 2)


async def test_an_error_that_only_follows_the_clients_doesnt_match(log: EffectLog) -> None:
    def falls_back(url: str) -> None:
        try:
            post(url)
        except requests.HTTPError:
            post(url)

    assert (await sending(log, TOO_MANY, None, by=falls_back, not_applied=LIMITED))[:2] == ("held", 2)


@pytest.mark.parametrize(
    ("by", "final", "not_applied"),
    [
        (post, requests.HTTPError, LIMITED),
        (post, http_status(*range(400, 500)), LIMITED),
        (wrapping, MailError, LIMITED),
        (wrapping, MailError, caused_by(http_status(429))),
    ],
)
async def test_a_status_in_not_applied_outranks_final(
    log: EffectLog, by: Any, final: Any, not_applied: Any
) -> None:
    state, count, mail = await sending(log, TOO_MANY, GONE, by=by, final=final, not_applied=not_applied)
    assert (state, count, mail.final) == ("failed", 2, True)


async def test_a_429_that_proves_nothing_is_not_final_either(log: EffectLog) -> None:
    state, count, mail = await sending(log, MOVED, TOO_MANY, final=requests.HTTPError, not_applied=LIMITED)
    assert (state, count, mail.in_doubt) == ("held", 2, True)


@pytest.mark.parametrize(("by", "named", "count"), [(post, requests.HTTPError, 1), (wrapping, MailError, 3)])
async def test_a_final_status_outranks_the_errors_class_but_not_that_of_its_wrapper(
    log: EffectLog, by: Any, named: Any, count: int
) -> None:
    assert (await sending(log, *[GONE] * 3, by=by, final=http_status(410), not_applied=named))[:2] == (
        "failed",
        count,
    )


@pytest.mark.parametrize(("by", "kind"), [(post, requests.HTTPError), (wrapping, MailError)])
@pytest.mark.parametrize("by_class", [False, True])
async def test_a_final_error_keeps_its_class_and_its_status_in_a_replay(
    log: EffectLog, providers: Providers, by: Any, kind: Any, by_class: bool
) -> None:
    caught = []

    def body() -> None:
        try:
            mail()
        except kind as error:
            caught.append(isinstance(error, http_status(410)))
        providers.interrupt()

    with peers.scripted(GONE) as (url, _):
        mail = effect(key="mail", name="mail", final=kind if by_class else http_status(410))(lambda: by(url))
        await log.run(task(body))
    assert caught == [True, True]


@pytest.mark.parametrize("by", [post, wrapping])
async def test_a_task_gives_up_on_its_status_and_on_no_other(log: EffectLog, by: Any) -> None:
    retry = Retry(max_attempts=5, delay=0, give_up_on=http_status(410))
    assert (await sending(log, TOO_MANY, GONE, by=by, retry=retry, in_doubt="resend"))[:2] == ("failed", 2)


async def test_a_task_gives_up_on_the_status_of_its_inner_task(log: EffectLog) -> None:
    with peers.scripted(GONE, GONE) as (url, received):
        inner = task(
            effect(key="mail", name="mail", in_doubt="resend")(lambda: post(url)), "caller", key="mail"
        )

        def outer() -> None:
            inner()

        record = await executed(log, task(outer, Retry.patient(delay=0, give_up_on=http_status(410))))
    assert (record.state, len(received)) == ("failed", 1)


async def test_an_undeclared_429_names_the_matcher_and_the_advice_works(log: EffectLog) -> None:
    state, count, mail = await sending(log, TOO_MANY, not_applied=NOT_SENT)
    assert (state, count) == ("held", 1)
    assert mail.error.message.endswith(
        "(http_status(429) in not_applied= would avoid this doubt, if the effect makes only one request and "
        "its client's retries are off)"
    )
    assert (await sending(log, TOO_MANY, SENT, not_applied=LIMITED))[:2] == ("succeeded", 2)


@pytest.mark.parametrize("answers", [[(503, "{}")], [MOVED, TOO_MANY]], ids=["503", "redirect"])
async def test_no_advice_names_the_matcher_where_it_would_be_wrong(log: EffectLog, answers: Any) -> None:
    state, _, mail = await sending(log, *answers)
    assert (state, "http_status" in mail.error.message) == ("held", False)


async def test_an_undeclared_429_never_repeats_the_effects_earlier_write(log: EffectLog) -> None:
    def two_writes(url: str) -> None:
        post(url)
        post(url)

    assert (await sending(log, SENT, TOO_MANY, by=two_writes, not_applied=NOT_SENT))[:2] == ("held", 2)


@pytest.mark.parametrize("verb", ["GET", "HEAD"])
async def test_a_refused_read_never_repeats_the_write_before_it(log: EffectLog, verb: str) -> None:
    def writes_and_reads(url: str) -> None:
        post(url)
        post(url, verb)

    assert (await sending(log, SENT, TOO_MANY, by=writes_and_reads, not_applied=LIMITED))[:2] == ("held", 2)


async def test_a_429_after_a_lost_answer_starts_no_fallback(log: EffectLog, providers: Providers) -> None:
    def body() -> None:
        try:
            pay()
        except requests.HTTPError:
            send("fallback")

    with peers.scripted(None, TOO_MANY, SENT) as (url, received):
        pay = effect(key="pay", name="pay", in_doubt="resend", not_applied=LIMITED)(lambda: post(url))
        await log.run(task(body))
    assert (len(received), providers.applied) == (3, [])


@effect(key="mail", in_doubt="hold", not_applied=LIMITED, final=http_status(410))
def mail_by_api(url: str) -> None:
    post(url)


@durable_task(name="status.matrix", retry=Retry.patient(give_up_on=http_status(400)))
def mails(url: str) -> None:
    mail_by_api(url)


@pytest.mark.slow
@pytest.mark.parametrize("kill", [False, True])
def test_the_crash_matrix_takes_the_matcher(kill: bool) -> None:
    with peers.answering(200, {}) as (url, _):
        report = crash_matrix(mails, url, kill=kill)
    report.raise_if_unsafe()
    assert len(report.results) > 3
