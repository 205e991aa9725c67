"""A proxy that counts the round trips of one connection at a time."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator

from support.proxy import Proxy


class RoundTrips(Proxy):
    def __init__(self, url: str) -> None:
        super().__init__(url)
        self.requests: list[bytes] = []
        """What the client sent before each response."""
        self.counts: list[int] = []
        self._answered = True

    @property
    def sent(self) -> bytes:
        return b"".join(self.requests)

    @contextlib.contextmanager
    def counted(self) -> Iterator[None]:
        """Append the block's round trips to ``counts``."""
        before = len(self.requests)
        yield
        self.counts.append(len(self.requests) - before)

    async def _serve(self, client_in: asyncio.StreamReader, client_out: asyncio.StreamWriter) -> None:
        async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            while data := await reader.read(65536):
                if reader is client_in:
                    self.requests.append(data if self._answered else self.requests.pop() + data)
                self._answered = reader is server_in
                writer.write(data)
            writer.close()

        server_in, server_out = await asyncio.open_connection(self._upstream.hostname, self._upstream.port)
        self._writers += [client_out, server_out]
        with contextlib.suppress(OSError, asyncio.CancelledError):
            await asyncio.gather(forward(client_in, server_out), forward(server_in, client_out))
