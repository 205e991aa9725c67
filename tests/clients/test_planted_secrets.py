"""Danger: a real client's error carries a secret into the store, a log, a span, a command or the dashboard.

Each secret has a random core of letters and digits, which survives any quoting.
"""

from __future__ import annotations

import contextlib
import json
import logging
import random
import smtplib
import socket
import string
import threading
import traceback
import urllib.request
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import unquote_plus, urlencode

import aiohttp
import httpx
import pytest
import requests
import stripe
from support.mail_server import mail_server, reserved_port
from support.on_each_store import log, store
from support.telemetry_fixtures import seen
from support.terminal import Terminal

from effectlog import EffectLog, JsonCodec, Retry, RunHeld, durable_task, effect
from effectlog._base import hiding
from effectlog.clients.failures import NOT_SENT
from effectlog.ui import asgi

__all__ = ["log", "seen", "store"]

ANSWERS = (httpx.HTTPStatusError, requests.HTTPError, urllib.error.HTTPError, aiohttp.ClientResponseError)
CLIENTS = ("httpx", "requests", "urllib", "aiohttp")
DAYS = ("402", "503", "silent", "closed", "look-up", "body")


class Echo(BaseHTTPRequestHandler):
    """Answers with the status that begins the path, and quotes the request's body."""

    def do_POST(self) -> None:
        sent = unquote_plus(self.rfile.read(int(self.headers["Content-Length"])).decode())
        self.server.requests += 1
        status = self.path.split("/")[1]
        body = json.dumps({"error": {"type": "card_error", "code": "declined", "message": sent}}).encode()
        self.send_response(int(status))
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def servers() -> Iterator[dict[str, Any]]:
    """The address for each kind of day."""
    with (
        ThreadingHTTPServer(("127.0.0.1", 0), Echo) as echo,
        socket.create_server(("127.0.0.1", 0)) as silent,
        reserved_port() as closed,
    ):
        echo.requests, here = 0, f"127.0.0.1:{echo.server_port}"
        (thread := threading.Thread(target=echo.serve_forever, args=(0.01,))).start()
        yield {
            "echo": echo,
            "402": f"{here}/402",
            "body": f"{here}/402",
            "503": f"{here}/503",
            "look-up": f"{here}/503",
            "silent": f"127.0.0.1:{silent.getsockname()[1]}",
            "closed": f"127.0.0.1:{closed}",
        }
        echo.shutdown()
        thread.join()


async def post(client: str, url: str, params: dict[str, str], card: str, timeout: float = 30) -> None:
    data = {"card": card}
    if client == "httpx":
        async with httpx.AsyncClient(timeout=timeout, verify=False, trust_env=False) as http:
            (await http.post(httpx.URL(url).copy_merge_params(params), data=data)).raise_for_status()
    elif client == "requests":
        with requests.Session() as session:
            session.trust_env = False
            session.post(url, params=params, data=data, timeout=timeout).raise_for_status()
    elif client == "urllib":
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        opener.open(f"{url}&{urlencode(params)}", urlencode(data).encode(), timeout).close()
    else:
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(timeout)) as session:
            await session.post(url, params=params, data=data, raise_for_status=True)


async def bad_day(client: str, day: str, address: str, secrets: list[str]) -> None:
    """Call a task twice. It has a secret in each place, and its request or its body fails."""
    in_query, password, in_path, of_effect, card, of_shop = secrets
    login = "" if client == "urllib" else f"shop:{password}@"  # urllib takes that for the host's name.
    url = f"http://{login}{address}/webhooks/7/{in_path}?api_key={in_query}"

    async def look_up(**_: object) -> None:
        await post(client, url, {"who": f"é {of_effect}/+"}, card)

    @effect(
        key="charge",
        ignore="login",
        final=ANSWERS if day == "402" else (),
        not_applied=(NOT_SENT, *ANSWERS) if day == "body" else NOT_SENT,
        **({"in_doubt": look_up, "lookup_budget": 0} if day == "look-up" else {"in_doubt": "hold"}),
    )
    async def charge(card: str, login: dict[str, str]) -> None:
        await post(client, url, login, card, 0.05 if day == "silent" else 30)

    @durable_task(key="{order}", ignore=["card", "shop"])
    async def pay(order: str, card: str, shop: dict[str, Any]) -> None:
        try:
            await charge(card, {"who": f"é {of_effect}/+"})
        except Exception as error:
            if day == "body":
                raise ValueError(f"{shop} can't charge {card.encode()} at {url}: {error}", shop) from error
            raise

    for _ in range(2):
        with pytest.raises((RunHeld, ValueError, OSError, httpx.HTTPError, aiohttp.ClientError)):
            await pay(f"{client}:{day}", f'"{card}"', {"keys": [of_shop]})


def raw_bytes(store: str) -> bytes:
    if "://" not in store:
        return b"".join(one.read_bytes() for one in Path(store).parent.glob("*.db*") if one.is_file())
    import psycopg

    with psycopg.connect(store) as connection:
        tables = "select schemaname, tablename from pg_tables where schemaname !~ '^(pg_|information)'"
        queries = [f'select * from "{schema}"."{name}"' for schema, name in connection.execute(tables)]
        return repr([connection.execute(query).fetchall() for query in queries]).encode()


class Lines(logging.Handler):
    """Keeps all that a handler can reach: the fields of each record, and its error."""

    text = ""

    def emit(self, record: logging.LogRecord) -> None:
        error = traceback.format_exception(record.exc_info[1]) if record.exc_info else ""
        self.text += f"{self.format(record)} {vars(record) | {'exc_info': error}}\n"


async def leaks(
    log: EffectLog, store: str, seen: Any, servers: Any, cases: Any, folder: Path
) -> dict[str, str]:
    """Return each place in which a planted secret is found, with the text that leads up to one."""
    seeded, planted, lines = random.Random(8), [], Lines()
    with contextlib.ExitStack() as stack:
        logger = logging.getLogger("effectlog")
        stack.callback(logger.setLevel, logger.level)
        stack.callback(setattr, logger, "filters", logger.filters)
        stack.callback(logger.removeHandler, lines)
        logger.filters = []  # The suite's filter would remove each record's error.
        logger.setLevel(logging.DEBUG)
        logger.addHandler(lines)
        for client, day in cases:
            planted += ["".join(seeded.choices(string.ascii_letters + string.digits, k=20)) for _ in range(6)]
            await bad_day(client, day, servers[day], planted[-6:])
    ids, terminal = [run.id for run in await log.list_runs()], Terminal(folder, store)
    assert len(ids) == len(cases)
    commands = [("runs",), ("doubts",), ("show", ids[0], "--json"), *(("show", one) for one in ids)]
    transport = httpx.ASGITransport(asgi(log, lambda *_: "ann"))
    async with httpx.AsyncClient(transport=transport, base_url="http://shop") as desk:
        paths = ("/", "/runs", "/doubts", *(f"/runs/{one}" for one in ids))
        pages = [(await desk.get(path)).raise_for_status().text for path in paths]
    places = {
        "logs": lines.text,
        "spans": "".join(span.to_json() for span in seen.spans),
        "commands": "".join(repr(terminal.inside(*command)) for command in commands),
        "dashboard": "".join(pages),
        "store": raw_bytes(store).decode(errors="replace"),
    }
    assert all("/webhooks/7/" in text for text in places.values())  # Each place has the errors.
    return {
        at: text.partition(one)[0][-200:] for at, text in places.items() for one in planted if one in text
    }


async def test_no_planted_secret_is_found_anywhere(log, store, seen, servers, tmp_path) -> None:
    cases = [(client, day) for client in (("requests",) if "://" in store else CLIENTS) for day in DAYS]
    assert await leaks(log, store, seen, servers, cases, tmp_path) == {}


@pytest.mark.parametrize("store", ["sqlite"], indirect=True)
@pytest.mark.parametrize("rule", ["known", "in_urls"])
async def test_without_either_rule_secrets_are_found_everywhere(
    log, store, seen, servers, tmp_path, monkeypatch, rule
) -> None:
    monkeypatch.setattr(hiding, rule, lambda *_: {})
    found = await leaks(log, store, seen, servers, [("httpx", "503"), ("requests", "body")], tmp_path)
    assert found.keys() == {"logs", "spans", "commands", "dashboard", "store"}


# --- What handlers read -------------------------------------------------------------------------------------

SECRET = "Zq7Xw9KpZq7Xw9Kp"


async def read_twice(log: EffectLog, send: Any, read: Any, secret: Any = SECRET, **declared: Any) -> Any:
    """Return what a handler reads of the error, which must be the same at a replay."""
    sends, readings = effect(key="send", ignore="secret", in_doubt="hold", **declared)(send), []

    @effect(key="alert", in_doubt="hold")
    async def alert() -> None:
        pass

    @durable_task(retry=Retry(max_attempts=2, delay=0))
    async def handles() -> None:
        try:
            await sends(secret)
        except Exception as error:
            readings.append(read(error))
            await alert()
        if len(readings) == 1:
            raise OSError("again")

    await log.run(handles)
    assert readings[0] == readings[1]
    return readings[0]


on_sqlite = pytest.mark.parametrize("store", ["sqlite"], indirect=True)
live_and_rebuilt = pytest.mark.parametrize("declared", ["final", "not_applied"])


@on_sqlite
@live_and_rebuilt
async def test_a_handler_reads_stripes_decline_whole(log, store, servers, declared) -> None:
    async def send(secret: str) -> None:
        client = stripe.StripeClient("sk_test_1", base_addresses={"api": f"http://{servers['402']}"})
        client.v1.charges.create({"source": secret})

    def read(error: Any) -> Any:
        texts = (str(error), error.user_message, error.error.message, error.json_body["error"]["message"])
        return error.code, error.http_status, {*texts, json.loads(error.http_body)["error"]["message"]}

    reading = await read_twice(log, send, read, **{declared: stripe.CardError})
    assert (reading, servers["echo"].requests) == (("declined", 402, {f"source={SECRET}"}), 1)
    assert SECRET.encode() not in raw_bytes(store)


@on_sqlite
@live_and_rebuilt
async def test_a_handler_reads_the_refusals_of_smtplib_whole(log, store, declared, monkeypatch) -> None:
    async def refuse(_: Any, _server: Any, _session: Any, _envelope: Any, to: str, _options: Any) -> str:
        return f"550 <{to}> is unknown"

    async def send(secret: str) -> None:
        with smtplib.SMTP("127.0.0.1", port, "localhost") as smtp:
            smtp.sendmail("shop@example.com", f"{secret}@example.com", "Hello")

    monkeypatch.setattr("support.mail_server.Inboxes.handle_RCPT", refuse, raising=False)
    with reserved_port() as port, mail_server(port):
        kinds = {declared: smtplib.SMTPRecipientsRefused}
        reading = await read_twice(log, send, lambda error: error.recipients, **kinds)
    assert reading == {f"{SECRET}@example.com": (550, f"<{SECRET}@example.com> is unknown".encode())}
    assert SECRET.encode() not in raw_bytes(store)


@on_sqlite
@pytest.mark.parametrize("day", ["402", "closed"])
@pytest.mark.parametrize("client", CLIENTS)
async def test_a_clients_live_error_has_the_text_of_its_replay(log, servers, client, day) -> None:
    async def send(secret: str) -> None:
        await post(client, f"http://{servers[day]}/pay?token=Yb3Nm5Vc", {"who": secret}, "card")

    assert "Yb3Nm5Vc" not in await read_twice(log, send, str, not_applied=(NOT_SENT, *ANSWERS))


@on_sqlite
@pytest.mark.parametrize("client", ["httpx", "requests"])
@pytest.mark.parametrize("ignored", ["URL", "parts"])
async def test_a_response_keeps_its_url_whichever_part_is_ignored(
    log, store, servers, client, ignored
) -> None:
    url = f"http://{servers['402']}/{SECRET}"

    async def send(secret: Any) -> None:
        await post(client, f"{url}?wait=1", {}, "card")

    def read(error: Any) -> Any:
        return error.response.status_code, str(error.response.url), str(error.request.url)

    secret = f"{url}?wait=1" if ignored == "URL" else ["127.0.0.1", servers["echo"].server_port, SECRET]
    assert await read_twice(log, send, read, secret, final=ANSWERS) == (402, url, url)
    assert SECRET.encode() not in raw_bytes(store)


@pytest.mark.parametrize("path", ["/services/T01/B02/{}", "/bot123:{}/sendMessage"])
def test_a_returned_response_is_stored_without_a_chat_services_token(path: str) -> None:
    request = httpx.Request("POST", "https://chat.example" + path.format("Zq7Xw9Kp"))
    stored = JsonCodec().encode(httpx.Response(200, text="ok", request=request))
    assert b"Zq7Xw9Kp" not in stored
    assert JsonCodec().decode(stored).url.path == path.format("(hidden)")
