"""Danger: an error stores an ignored value, or hiding it changes what a handler or effectlog itself reads."""

from __future__ import annotations

import json
import logging
import pickle
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.parse import quote, quote_plus

import pytest
from support.own_log import log
from support.polling import eventually

from effectlog import EffectLog, Retry, RunHeld, durable_task, effect
from effectlog._base import hiding
from effectlog._base.error_info import describe, failed_runs, is_final
from effectlog._base.stored_phrases import FINAL_HEADING

__all__ = ["log"]

CORE = "Zq7Xw9Kp"
SECRET = f"é/{CORE} +'\\\n"
TWICE = Retry(max_attempts=2, delay=0)


class Refused(Exception):
    def __init__(self, text: str, detail: Any = None) -> None:
        super().__init__(text)
        self.detail = detail


@dataclass(slots=True)
class Card:
    number: Any


def stored(folder: Path) -> bytes:
    data = b"".join(one.read_bytes() for one in folder.glob("*.db*") if one.is_file())
    assert b"Refused" in data
    return data


def hidden(text: str, **ignored: Any) -> str:
    token = hiding.current.set(hiding.Secrets(ignored))
    try:
        return hiding.hide(text)
    finally:
        hiding.current.reset(token)


async def read_by_handlers(log: EffectLog, raised: Any, values: list[Any], **declared: Any) -> list[Any]:
    """Return the text and the detail that a handler reads in two attempts, each with its own value."""
    seen, requests = [], []

    @effect(key="send", ignore="token", in_doubt="hold", **declared)
    async def send(token: Any) -> None:
        requests.append(token)
        raise raised()

    @effect(key="alert", in_doubt="hold")
    async def alert(text: str) -> None:
        pass

    @durable_task(retry=TWICE)
    async def handles() -> None:
        try:
            await send(values[len(seen)])
        except Refused as error:
            seen.append((str(error), error.detail))
            await alert(quote(str(error)).encode().hex())  # Another text at the replay would fail the run.
        if len(seen) == 1:
            raise OSError("again")

    await log.run(handles)
    assert len(requests) == 1
    return seen


@pytest.mark.parametrize("declared", ["final", "not_applied"])
async def test_a_handler_gets_each_form_of_the_value_back_and_the_store_gets_none(
    log, tmp_path, declared
) -> None:
    forms = [SECRET, quote(SECRET), quote_plus(SECRET), repr(SECRET), json.dumps(SECRET), SECRET.encode()]
    text = " ".join(map(str, forms))
    detail = {"forms": forms, SECRET: (Card(SECRET), Card(SECRET.encode()), {SECRET}), "code": 402}
    seen = await read_by_handlers(log, lambda: Refused(text, detail), [SECRET] * 2, **{declared: Refused})
    assert seen == [(text, detail)] * 2
    assert CORE.encode() not in stored(tmp_path)


async def test_a_number_is_hidden_and_comes_back_as_a_number(log, tmp_path) -> None:
    number = 4242424242424242
    seen = await read_by_handlers(log, lambda: Refused(f"no {number}", number), [number] * 2, final=Refused)
    assert seen == [(f"no {number}", number)] * 2
    assert str(number).encode() not in stored(tmp_path)


@pytest.mark.parametrize("kind", ["1", "True", "currency", "seconds", "milliseconds", "text", "ISO"])
async def test_a_short_value_or_a_timestamp_changes_nothing_though_the_replay_has_another(log, kind) -> None:
    now = int(time.time())
    first, second = {
        "1": ("1", "2"),
        "True": (True, False),
        "currency": ({"in": "euro"}, {"in": "yuan"}),
        "seconds": (now, now + 1),
        "milliseconds": (now * 1000, now * 1000 + 1),
        "text": (f"{now}.5", f"{now}.6"),
        "ISO": ("2027-01-08T10:00:00Z", "2027-01-08T10:00:01Z"),
    }[kind]
    text = f"error 1 of 11: {first} is invalid"
    seen = await read_by_handlers(log, lambda: Refused(text, first), [first, second], final=Refused)
    assert seen == [(text, first)] * 2


async def test_a_label_that_the_destination_echoes_is_not_exchanged_for_the_secret(log) -> None:
    text = "no customer is named (hidden effect.token)"
    seen = await read_by_handlers(log, lambda: Refused(text, text), [CORE] * 2, final=Refused)
    assert seen == [(text, text)] * 2


@pytest.mark.parametrize("declared", ["final", "not_applied"])
async def test_a_handler_never_sees_the_credential_of_a_url_in_the_text(log, tmp_path, declared) -> None:
    text = f"POST https://shop.example/pay?order=7&api_key={CORE} failed"
    seen = await read_by_handlers(log, lambda: Refused(text), [None] * 2, **{declared: Refused})
    assert seen == [(text.replace(CORE, "(hidden)"), None)] * 2
    assert CORE.encode() not in stored(tmp_path)


async def test_a_link_for_the_customer_in_an_attribute_stays_whole(log) -> None:
    link = f"https://bank.example/confirm?client_secret={CORE}"
    seen = await read_by_handlers(log, lambda: Refused("confirm", link), [SECRET] * 2, final=Refused)
    assert seen == [("confirm", link)] * 2


async def test_the_caller_gets_its_value_back_and_a_calling_task_stores_none(log, tmp_path, caplog) -> None:
    @durable_task(key="inner", ignore="card")
    async def inner(card: Card) -> None:
        raise Refused(f"{card.number} has expired", card)

    @durable_task(key="outer", retry="caller")
    async def outer() -> None:
        try:
            await inner(Card(CORE))
        except Refused as error:
            seen.append((str(error), error.detail))
            raise

    seen: list[Any] = []
    with (
        caplog.at_level(logging.DEBUG, "effectlog"),
        pytest.raises(Refused, match=r"^\(hidden\) has expired"),
    ):
        await outer()
    assert seen == [(f"{CORE} has expired", Card(CORE))]
    assert CORE.encode() not in stored(tmp_path)
    assert CORE not in caplog.text


async def test_a_caller_gets_back_what_only_the_effect_ignores(log) -> None:
    @durable_task(key="mail")
    @effect(key="send", ignore="to", in_doubt="hold", final=Refused)
    async def mail(to: str) -> None:
        raise Refused(f"{to} is unknown", {to: 550})

    for _ in range(2):
        with pytest.raises(Refused, match=f"^{CORE} is unknown") as raised:
            await mail(CORE)
        assert raised.value.detail == {CORE: 550}
    assert CORE not in raised.value.traceback


async def test_a_default_is_hidden_too(log, tmp_path) -> None:
    @effect(key="send", ignore="token", in_doubt="hold", final=Refused)
    async def send(token: str = CORE) -> None:
        raise Refused(token)

    @durable_task(key="order", ignore="login")
    async def order(login: str = CORE[::-1]) -> None:
        try:
            await send()
        except Refused as error:
            raise Refused(f"{login} {error}") from None

    with pytest.raises(Refused, match=rf"^{CORE[::-1]} \(hidden effect.token\)"):
        await order()
    assert CORE.encode() not in stored(tmp_path)
    assert CORE[::-1].encode() not in stored(tmp_path)


async def test_a_text_is_hidden_beside_what_only_a_custom_codec_stores(tmp_path) -> None:
    codec = SimpleNamespace(encode=pickle.dumps, decode=lambda data, annotation=None: pickle.loads(data))
    detail = [range(3), CORE]
    async with EffectLog(tmp_path / "log.db", codec=codec) as opened:
        seen = await read_by_handlers(opened, lambda: Refused("no", detail), [CORE] * 2, final=Refused)
    assert seen == [("no", detail)] * 2
    assert CORE.encode() not in stored(tmp_path)


def test_an_effect_in_a_pools_job_hides_its_value(tmp_path) -> None:
    @effect(key="send", ignore="token", in_doubt="hold")
    def send(token: str) -> None:
        raise Refused(f"{token} timed out")

    @durable_task(key="order")
    def in_pool() -> None:
        with ThreadPoolExecutor(1) as pool:
            pool.submit(send, CORE).result()

    with EffectLog(tmp_path / "log.db"):
        with pytest.raises(RunHeld):
            in_pool()
        assert b"(hidden effect.token) timed out" in stored(tmp_path)
        assert CORE.encode() not in stored(tmp_path)


async def test_on_dead_and_an_undo_get_and_store_no_secret(log, tmp_path, caplog) -> None:
    url, reported = f"https://shop.example/refund?token={CORE}", []

    @durable_task
    async def report(run_id: str, error: str) -> None:
        reported.append(error)

    @durable_task(on_dead=report, retry=Retry(max_attempts=1))
    async def dies() -> None:
        raise Refused(url)

    @effect(key="refund", in_doubt="hold", final=Refused)
    async def refund() -> None:
        raise Refused(url)

    @effect(key="charge", in_doubt="hold", undo=refund)
    async def charge() -> None:
        pass

    @durable_task(on_failure="undo", retry=Retry(max_attempts=1))
    async def undone() -> None:
        await charge()
        raise Refused("sold out")

    await log.enqueue(dies)
    await log.enqueue(undone)
    async with log.worker(tasks=[dies, report, undone]):
        await eventually(lambda: log.list_runs(state="failed"), lambda runs: len(runs) == 3 and reported)
    assert reported[0].endswith("?token=(hidden)")
    assert b"is not undone" in stored(tmp_path)
    assert CORE.encode() not in stored(tmp_path)
    assert CORE not in caplog.text


@pytest.mark.parametrize(
    ("value", "label"),
    [
        ({"card": {"number": CORE}}, "v.card.number"),
        ({"sk_1": [CORE]}, "v.0.0"),
        (Card(CORE.encode()), "v.number"),
        (SimpleNamespace(login=CORE), "v.login"),
        (SimpleNamespace(client=SimpleNamespace(_api_key=CORE, _host="shop.example")), "v.client._api_key"),
        ({"Authorization": f"Bearer {CORE}"}, "v.Authorization~9"),
    ],
)
def test_a_text_is_found_inside_containers_and_objects(value, label) -> None:
    assert hidden(f"shop.example refuses {CORE}", v=value) == f"shop.example refuses (hidden {label})"


def test_a_label_is_the_same_for_every_value_and_a_short_one_is_only_a_whole_word() -> None:
    assert hidden("PIN 4711 in 147110", pin="4711") == "PIN (hidden pin) in 147110"
    assert hidden(CORE, pin=CORE) == "(hidden pin)"


def test_an_argument_that_is_endless_or_raises_hides_what_it_can() -> None:
    class Broken(dict):
        def items(self):
            raise RuntimeError

    ring: list[Any] = [Broken(), 10**5000, CORE]
    ring += [ring] * 100
    assert hidden(CORE, v=ring) == "(hidden v.2)"


@pytest.mark.parametrize(
    "url",
    [
        "https://ann:{}@shop.example/",
        "https://{}@shop.example/",
        "https://shop.example/?key={}&page=2",
        "https://shop.example/?a=1&access_token={}",
        "https://shop.example/file?X-Amz-Signature={}",
        "/bot123:{}/sendMessage",
        "https://chat.example/services/T01/B02/{}",
        "https://chat.example/api/webhooks/123/{}",
    ],
)
def test_a_url_loses_only_its_credential(url) -> None:
    once = hidden(f"no route to '{url.format(CORE * 2)}': {CORE * 2}.")
    assert once == hidden(once) == f"no route to '{url.format('(hidden)')}': (hidden)."


def test_other_urls_stay_whole() -> None:
    text = "postgresql://ann:***@db/shop postgresql://ann@db:5432 http://a.example:80/?sort_key=name&page_token=a"
    text += ' post(f"https://{user}:{password}@shop.example/?key={key}")'  # A traceback's line of source.
    assert hidden(text) == text


async def test_the_phrases_that_decide_about_a_run_are_spared(log) -> None:
    @effect(key="send", in_doubt="hold", final=Refused)
    async def send() -> None:
        raise Refused("failed")

    @durable_task(key="inner")
    async def inner() -> None:
        await send()

    with pytest.raises(Refused) as raised:
        await inner()
    token = hiding.current.set(hiding.Secrets({"words": "failed", "more": "with", "id": raised.value.run_id}))
    info = describe(raised.value)
    hiding.current.reset(token)
    assert "(hidden words)" in info.message
    assert FINAL_HEADING in info.traceback
    assert is_final(info)
    assert failed_runs(info) == [raised.value.run_id]


async def test_a_call_without_an_error_never_searches_its_arguments(log, monkeypatch) -> None:
    searched: list[Any] = []
    monkeypatch.setattr(hiding, "_texts_in", lambda *given: searched.append(given) or ())

    @durable_task(key="order", ignore="token")
    @effect(key="send", ignore="token", in_doubt="hold")
    async def send(token: str) -> None:
        pass

    await send(CORE)
    assert not searched


def test_an_error_code_is_hidden_only_where_its_name_says_that_it_is_a_secret() -> None:
    service = SimpleNamespace(last_error="card_declined", password="open_sesame")
    assert hidden("card_declined for open_sesame", self=service) == "card_declined for (hidden self.password)"
    linked = "insufficient_funds, see https://bank.example/errors?code=insufficient_funds"
    assert hidden(linked) == "insufficient_funds, see https://bank.example/errors?code=(hidden)"
