"""Answers one request to the web page for a framework that can't mount an ASGI application."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

from starlette.datastructures import Headers
from starlette.types import ASGIApp, Message


async def answer(
    page: ASGIApp, method: str, path: str, rest: str, query: str, headers: Mapping[str, str], body: bytes
) -> dict[str, Any]:
    """Return ``content``, ``status`` and ``headers``. ``rest`` is the part of ``path`` below the mount."""
    incoming: asyncio.Queue[Message] = asyncio.Queue()
    incoming.put_nowait({"type": "http.request", "body": body})
    sent: list[Message] = []

    async def send(message: Message) -> None:
        sent.append(message)

    scope = {
        "type": "http",
        "method": method,
        "path": path,
        "root_path": path.removesuffix(rest).rstrip("/"),
        "query_string": query.encode(),
        "headers": [(name.lower().encode(), value.encode()) for name, value in headers.items()],
    }
    await page(scope, incoming.get, send)
    start, *chunks = sent
    content = b"".join(chunk.get("body", b"") for chunk in chunks)
    return {"content": content, "status": start["status"], "headers": dict(Headers(raw=start["headers"]))}
