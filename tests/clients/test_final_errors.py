"""The errors of real libraries keep what their handlers read, and none of the request's credentials."""

from __future__ import annotations

import json
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import botocore.exceptions
import botocore.session
import httpx
import pydantic
import pytest
import requests
import stripe
from django.core.exceptions import ValidationError
from support.final_errors import caught_twice

from effectlog import EffectLog, EffectLogWarning
from effectlog.clients.failures import CARD_DECLINED_STRIPE

KEY = "sk_test_" + "hush"
BODY = {
    "error": {"type": "card_error", "code": "card_declined", "decline_code": "lost_card", "message": "No."}
}


class Declines(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"] or 0))
        self.send_response(402)
        self.send_header("Request-Id", "req_1")
        self.send_header("Set-Cookie", f"session={KEY}")
        self.end_headers()
        self.wfile.write(json.dumps(BODY).encode())

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def url() -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Declines) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


async def kept(folder: Path, error: Exception, final: Any) -> list[Any]:
    async with EffectLog(folder / "runs.db") as log:
        caught = await caught_twice(log, error, final)
        (row,) = (await log.run_service.stored(caught[0].run_id)).effects
    assert KEY.encode() not in row.error_fields
    return caught


@pytest.mark.parametrize("final", [stripe.CardError, CARD_DECLINED_STRIPE])
async def test_a_card_error(tmp_path: Path, url: str, final: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stripe, "api_base", url)
    with pytest.raises(stripe.CardError) as raised:
        stripe.PaymentIntent.create(amount=1, currency="eur", api_key=KEY)
    for caught in await kept(tmp_path, raised.value, final):
        assert isinstance(caught, stripe.CardError)
        assert (caught.code, caught.user_message, caught.http_status) == ("card_declined", "No.", 402)
        assert caught.headers["request-id"] == caught.headers.get("Request-Id") == "req_1"
        assert (caught.json_body, caught.error.decline_code, caught.request_id) == (
            BODY,
            "lost_card",
            "req_1",
        )


@pytest.mark.parametrize(("client", "kind"), [(requests, requests.HTTPError), (httpx, httpx.HTTPStatusError)])
async def test_an_http_error(tmp_path: Path, url: str, client: Any, kind: type[Exception]) -> None:
    response = client.post(f"{url}/pay", headers={"Authorization": KEY}, timeout=10)
    with pytest.raises(kind) as raised:
        response.raise_for_status()
    for caught in await kept(tmp_path, raised.value, kind):
        assert (caught.response.status_code, caught.response.json()) == (402, BODY)
        assert (caught.request.method, str(caught.request.url)) == ("POST", f"{url}/pay")
        assert "Authorization" not in caught.request.headers


async def test_an_error_of_urllib(tmp_path: Path, url: str) -> None:
    with pytest.raises(urllib.error.HTTPError) as raised:
        urllib.request.urlopen(url, b"", timeout=10)
    with raised.value:
        for caught in await kept(tmp_path, raised.value, urllib.error.HTTPError):
            assert (caught.code, caught.headers["request-id"]) == (402, "req_1")
            with pytest.raises(AttributeError, match=r"'read': effectlog has not kept"):
                caught.read()


async def test_an_error_of_botocore_is_caught_by_the_class_of_its_session(tmp_path: Path, url: str) -> None:
    options = {"endpoint_url": url, "aws_access_key_id": "id", "aws_secret_access_key": KEY}
    clients = [botocore.session.get_session().create_client("sqs", "eu-west-1", **options) for _ in range(2)]
    kinds = [client.exceptions.QueueDoesNotExist for client in clients]
    response = {"ResponseMetadata": {"HTTPHeaders": {"set-cookie": KEY, "date": "today"}}}
    for caught in await kept(tmp_path, kinds[1](response, "SendMessage"), botocore.exceptions.ClientError):
        assert isinstance(caught, kinds[1])
        assert caught.response == {"ResponseMetadata": {"HTTPHeaders": {"date": "today"}}}


async def test_a_class_that_a_handler_would_miss_is_reported(tmp_path: Path) -> None:
    with pytest.raises(pydantic.ValidationError) as raised:
        pydantic.TypeAdapter(int).validate_python("x")
    with pytest.warns(EffectLogWarning, match="ValidationError, but an except clause for that class won't"):
        await kept(tmp_path, raised.value, pydantic.ValidationError)


async def test_a_validation_error(tmp_path: Path) -> None:
    one = ValidationError("%(n)s is odd", code="odd", params={"n": 3})
    for caught in await kept(tmp_path, one, ValidationError):
        assert (caught.messages, caught.code) == (["3 is odd"], "odd")
    for caught in await kept(tmp_path, ValidationError({"n": [one, "too small"]}), ValidationError):
        assert caught.message_dict == {"n": ["3 is odd", "too small"]}
        assert caught.error_dict["n"][0].code == "odd"
