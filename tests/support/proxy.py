"""A TCP proxy before the server, which can lose messages the way a network does."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator
from urllib.parse import urlsplit, urlunsplit

_COMMITS_BY_ITSELF = re.compile(
    rb"(__asyncpg_stmt_\w+__|effectlog_\d+_)\0[^\0]*\n(?:WITH (?:known|saved) AS|COMMIT\0)"
)
"""A statement of ours that commits, as it is prepared."""


def error_message(text: str, severity: str = "SFATAL\0VFATAL") -> bytes:
    """An error as Supabase's pooler sends it. Neon's proxy has the severity ``SERROR``."""
    fields = f"{severity}\0CXX000\0M{text}\0\0".encode()
    return b"E" + (len(fields) + 4).to_bytes(4, "big") + fields


class Proxy:
    """Forwards to the server of ``url``; what it loses next is said by ``lose``.

    ``"answer"``: a COMMIT reaches the server, its answer never reaches the client, the connection breaks.
    ``"message"``: the COMMIT itself is lost with the connection. ``"late"``: as that, but the COMMIT is
    kept, and reaches the server at ``deliver``. ``"end"``: its last bytes are lost, and silence follows.
    """

    def __init__(self, url: str) -> None:
        self._upstream = urlsplit(url)
        self.lose: str | None = None
        self.lost = 0
        self.crowded = 0
        """So many connections are refused first, with ``refusal``."""
        self.refusal = error_message("Max client connections reached")
        self.last_words = b""
        """What the client receives in place of a lost answer, before the connection breaks."""
        self._forgotten = 0
        self._committing: set[bytes] = set()
        self._served = 0
        self._late: list[tuple[asyncio.StreamWriter, bytes]] = []
        self._writers: list[asyncio.StreamWriter] = []

    @contextlib.asynccontextmanager
    async def running(self, port: int = 0) -> AsyncIterator[str]:
        """The URL of the proxy."""
        server = await asyncio.start_server(self._serve, "127.0.0.1", port)
        port = server.sockets[0].getsockname()[1]
        try:
            yield urlunsplit(self._upstream._replace(netloc=f"postgres@127.0.0.1:{port}"))
        finally:
            server.close()
            for writer in self._writers:
                writer.transport.abort()

    def forget(self) -> None:
        """Swallow everything on the connections there are, as a firewall that forgot them; new ones work."""
        self._forgotten = self._served

    async def deliver(self) -> None:
        """Let the late COMMITs arrive."""
        for writer, data in self._late:
            writer.write(data)
            await writer.drain()

    def _commits(self, data: bytes) -> bool:
        """Whether what is sent commits: the word itself, or a prepared statement that does so by itself."""
        if prepared := _COMMITS_BY_ITSELF.findall(data):
            self._committing.update(prepared)
            return prepared[0].startswith(b"effectlog")  # The commit thread prepares and executes at once.
        return b"\nCOMMIT" in data or b"COMMIT;\0" in data or any(name in data for name in self._committing)

    async def _serve(self, client_in: asyncio.StreamReader, client_out: asyncio.StreamWriter) -> None:
        if self.crowded:
            self.crowded -= 1
            await _refuse(client_in, client_out, self.refusal)
            return
        server_in, server_out = await asyncio.open_connection(self._upstream.hostname, self._upstream.port)
        self._writers += [client_out, server_out]
        self._served += 1
        number = self._served
        doomed = asyncio.Event()
        with contextlib.suppress(OSError, asyncio.CancelledError):
            await asyncio.gather(
                self._to_server(number, client_in, client_out, server_out, doomed),
                self._to_client(number, server_in, client_out, doomed),
            )

    async def _to_server(
        self,
        number: int,
        client_in: asyncio.StreamReader,
        client_out: asyncio.StreamWriter,
        server_out: asyncio.StreamWriter,
        doomed: asyncio.Event,
    ) -> None:
        kept = False
        while data := await client_in.read(65536):
            if number <= self._forgotten:
                continue
            if self._commits(data) and self.lose is not None:
                how, self.lose = self.lose, None
                self.lost += 1
                if how == "end":
                    server_out.write(data[:-12])
                    return
                doomed.set()
                if how == "answer":
                    server_out.write(data)
                    await server_out.drain()
                    continue
                if how == "late":
                    self._late.append((server_out, data))
                    kept = True
                client_out.write(self.last_words)
                client_out.transport.abort()
                break
            server_out.write(data)
            await server_out.drain()
        if not kept:
            server_out.close()

    async def _to_client(
        self,
        number: int,
        server_in: asyncio.StreamReader,
        client_out: asyncio.StreamWriter,
        doomed: asyncio.Event,
    ) -> None:
        while data := await server_in.read(65536):
            if number <= self._forgotten:
                continue
            if doomed.is_set():
                client_out.write(self.last_words)
                client_out.transport.abort()
                return
            client_out.write(data)
            await client_out.drain()
        client_out.close()


async def _refuse(client_in: asyncio.StreamReader, client_out: asyncio.StreamWriter, refusal: bytes) -> None:
    await client_in.read(65536)  # Whether TLS is spoken here, and then who wants what.
    client_out.write(b"N")
    await client_in.read(65536)
    client_out.write(refusal)
    client_out.close()
