"""Danger: a handler fails on the replay of a client's error, or a credential is stored with that error."""

from __future__ import annotations

import smtplib
import socket
from pathlib import Path
from typing import Any

import aiohttp
import httpx
import psycopg
import pytest
import requests
from multidict import CIMultiDict
from support.providers import Providers, providers, send, task

from effectlog import EffectLog, effect
from effectlog._core.effects.error_fields import read_fields, stored_fields
from effectlog.clients.failures import NOT_SENT, REFUSED_SMTP
from effectlog.codec import JsonCodec

__all__ = ["providers"]


@pytest.mark.parametrize(
    ("client", "caught"), [(httpx, httpx.ConnectError), (requests, requests.ConnectionError)]
)
def test_a_handler_reads_the_request_of_a_replayed_error(
    providers: Providers, tmp_path: Path, client: Any, caught: type[Exception]
) -> None:
    seen = []

    @effect(key="a", not_applied=NOT_SENT)
    def charge() -> None:
        client.post(url, headers={"Authorization": "Bearer " + "s3cret"[::-1]}, timeout=5)

    def pay() -> None:
        try:
            charge()
        except caught as error:
            seen.append((str(error), repr(error), error.request.method, str(error.request.url)))
            send("b")
        providers.interrupt()

    with socket.socket() as closed, EffectLog(str(tmp_path / "runs.db")) as log:
        closed.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{closed.getsockname()[1]}/charges"
        log.sync.run(task(pay))
    assert seen == [(*seen[0][:2], "POST", url)] * 2
    assert not any(b"terc3s" in path.read_bytes() for path in tmp_path.glob("runs.db*") if path.is_file())


def test_a_replayed_error_stays_in_the_group_that_its_traceback_has_proved(
    providers: Providers, tmp_path: Path
) -> None:
    seen = []

    @effect(key="a", not_applied=NOT_SENT)
    def mail() -> None:
        smtplib.SMTP(*silent.getsockname(), local_hostname="shop", timeout=0.05)

    def notify() -> None:
        try:
            mail()
        except OSError as error:
            seen.append((isinstance(error, NOT_SENT), isinstance(error, REFUSED_SMTP)))
            send("b")
        providers.interrupt()

    with socket.create_server(("127.0.0.1", 0)) as silent, EffectLog(str(tmp_path / "runs.db")) as log:
        log.sync.run(task(notify))
    assert seen == [(True, False)] * 2


def test_the_password_of_a_failed_connection_is_not_kept() -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(psycopg.OperationalError) as raised:
            psycopg.connect(host="127.0.0.1", port=closed.getsockname()[1], password="s3cret")
    assert raised.value.pgconn.password == b"s3cret"
    assert "_pgconn" in read_fields(stored_fields(raised.value, JsonCodec(), 2**20), JsonCodec()).lost


def test_the_headers_of_aiohttp_are_kept() -> None:
    headers = CIMultiDict({aiohttp.hdrs.RETRY_AFTER: "3", aiohttp.hdrs.SET_COOKIE: "id=7"})
    error = aiohttp.ClientResponseError(
        aiohttp.RequestInfo("", "GET", {}, ""), (), status=503, headers=headers
    )
    kept = read_fields(stored_fields(error, JsonCodec(), 2**20), JsonCodec()).error.headers
    assert (kept.get("retry-after"), len(kept)) == ("3", 1)
