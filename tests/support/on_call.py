"""The operator's tools on a test's moved time."""

from __future__ import annotations

import httpx
import pytest

from effectlog import EffectLog
from effectlog.ui import asgi
from support.moved_time import DAY
from support.terminal import Terminal


@pytest.fixture
def terminal(clock, monkeypatch) -> Terminal:
    """The commands, on the test's moved time."""
    monkeypatch.setattr("effectlog.store.sqlite.store.SystemClock", lambda: clock)
    monkeypatch.setattr("effectlog._tools.operator.workers.SILENT_AFTER", DAY)  # Reports take real time.
    return Terminal(clock.folder, clock.store)


async def page(log: EffectLog, path: str = "/", *, values: bool = True) -> str:
    transport = httpx.ASGITransport(
        asgi(log, lambda _, action, *__: (values or action != "values") and "ann")
    )
    async with httpx.AsyncClient(transport=transport, base_url="http://shop") as client:
        return (await client.get(path)).raise_for_status().text
