"""What an error says about its request, and how much of that reaches the store's files."""

from __future__ import annotations

import base64
from pathlib import Path
from typing import Any

import Adyen
import httpx
import pytest
import requests
from support import peers
from support.final_errors import caught_twice

from effectlog import EffectLog, JsonCodec, RunFailed, RunHeld, durable_task, effect

SECRET = "4111111111111111"


def is_stored(folder: Path, text: str) -> bool:
    return any(text.encode() in file.read_bytes() for file in folder.rglob("*") if file.is_file())


def pay_by_adyen(status: int) -> None:
    api = Adyen.Adyen(xapikey="key").checkout.payments_api
    with peers.answering(status, {"errorCode": "101", "message": "Invalid card"}) as (api.baseUrl, _):
        api.payments({"paymentMethod": {"number": SECRET}})


@pytest.mark.parametrize("wrapped", [False, True])
@pytest.mark.parametrize("declared", ["final", "not_applied", "hold", "resend"])
def test_no_error_of_adyen_stores_the_card(tmp_path: Path, declared: str, wrapped: bool) -> None:
    in_doubt = declared in ("hold", "resend")
    options = {"in_doubt": declared} if in_doubt else {declared: (Adyen.AdyenError, ValueError)}

    @durable_task(name=f"adyen-{declared}-{wrapped}", key="order", retry="caller")
    @effect(key="pay", **options)
    def pay() -> None:
        try:
            pay_by_adyen(500 if in_doubt else 422)
        except Adyen.AdyenError as error:
            if wrapped:
                raise ValueError(error) from error
            raise

    with EffectLog(tmp_path / "runs.db"), pytest.raises((RunFailed, RunHeld)):
        pay()
    assert is_stored(tmp_path, "Invalid card")
    assert not is_stored(tmp_path, SECRET)


async def test_a_handler_can_still_use_an_error_of_adyen(tmp_path: Path) -> None:
    with pytest.raises(Adyen.AdyenError) as raised:
        pay_by_adyen(422)
    async with EffectLog(tmp_path / "runs.db") as log:
        for caught in await caught_twice(log, raised.value, Adyen.AdyenError):
            assert (caught.status_code, caught.error_code, caught.raw_request) == (422, "101", {})
            assert "Invalid card" in caught.debug()


@pytest.mark.parametrize("name", ["request_body", "_raw_request"])
async def test_a_body_under_another_name_is_emptied_too(tmp_path: Path, name: str) -> None:
    error = ValueError("declined")
    vars(error).update({name: SECRET, "request_id": "req_1", "body": "the response"})
    async with EffectLog(tmp_path / "runs.db") as log:
        for caught in await caught_twice(log, error, ValueError):
            assert (getattr(caught, name), caught.request_id, caught.body) == ("", "req_1", "the response")
    assert not is_stored(tmp_path, SECRET)


class Hides:
    def encode(self, value: object) -> bytes:
        return base64.b64encode(JsonCodec().encode(value))

    def decode(self, data: bytes, annotation: object = None) -> object:
        return JsonCodec().decode(base64.b64decode(data), annotation)


@pytest.mark.parametrize("client", [requests, httpx])
@pytest.mark.parametrize("way", ["url", "header", "own error"])
def test_a_requests_token_never_bypasses_the_codec(tmp_path: Path, client: Any, way: str) -> None:
    @durable_task(name=f"secret-{client.__name__}-{way[:3]}", key="order", retry="caller")
    @effect(key="post", in_doubt="hold")
    def post(url: str) -> None:
        options = {"headers" if way == "header" else "params": {"token": SECRET}}
        try:
            client.post(url, **options).raise_for_status()
        except Exception as error:
            if way == "own error":
                raise RuntimeError(type(error).__name__) from None
            raise

    log = EffectLog(tmp_path / "runs.db", codec=Hides())
    with peers.answering(500, {}) as (url, _), log, pytest.raises(RunHeld):
        post(url)
    assert not is_stored(tmp_path, SECRET)
