"""Danger: a handler that works on a client's own error fails on its replay, or a credential is stored with it."""

from __future__ import annotations

import socket
from typing import TYPE_CHECKING, Any

import httpx
import pytest
import requests
from support.providers import Providers, providers, send, task

from effectlog import EffectLog, effect
from effectlog.clients.failures import NOT_SENT

if TYPE_CHECKING:
    from pathlib import Path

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
