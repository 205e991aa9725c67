"""A real SMTP server that can be down, refuse mail, or leave it unanswered."""

from __future__ import annotations

import asyncio
import socket
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from email import message_from_bytes, policy
from email.message import EmailMessage
from typing import Any

from aiosmtpd.smtp import SMTP
from anyio.from_thread import start_blocking_portal

OK, HANG_UP, SILENCE = "250 OK", "accept, and hang up", "accept, and never answer"


class Inboxes:
    """What the server has seen, by recipient."""

    def __init__(self, first: str) -> None:
        self.first = first
        self.tries: Counter[str] = Counter()
        self.mails: dict[str, list[EmailMessage]] = defaultdict(list)
        self.refusals: dict[str, list[str]] = defaultdict(list)
        """The answers to an address's next RCPT commands. Once they are used up, it is accepted."""

    def counts(self, address: str) -> tuple[int, int]:
        """Return how many mails the server was offered, and how many it has delivered."""
        return self.tries[address], len(self.mails[address])

    async def handle_RCPT(self, _server: Any, _session: Any, envelope: Any, to: str, _options: Any) -> str:
        if self.refusals[to]:
            return self.refusals[to].pop(0)
        envelope.rcpt_tos.append(to)
        return OK

    async def handle_DATA(self, server: Any, _session: Any, envelope: Any) -> str:
        (to,) = envelope.rcpt_tos
        answer = OK if self.tries[to] else self.first
        self.tries[to] += 1
        if answer not in (OK, HANG_UP, SILENCE):
            return answer
        self.mails[to].append(message_from_bytes(envelope.content, policy=policy.default))
        if answer == SILENCE:
            await asyncio.Event().wait()
        if answer == HANG_UP:
            server.transport.abort()
        return OK


@contextmanager
def reserved_port() -> Iterator[int]:
    """A port that refuses connections outside ``mail_server``, and that no other test is given."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        yield reserved.getsockname()[1]


@contextmanager
def mail_server(port: int, first: str = OK) -> Iterator[Inboxes]:
    """Answer each recipient's first mail with ``first``, and accept the later ones."""
    inboxes = Inboxes(first)
    with start_blocking_portal() as portal, portal.wrap_async_context_manager(_serving(port, inboxes)):
        yield inboxes


@asynccontextmanager
async def _serving(port: int, inboxes: Inboxes) -> AsyncIterator[None]:
    sessions: list[SMTP] = []

    def session() -> SMTP:
        sessions.append(SMTP(inboxes, hostname="localhost"))
        return sessions[-1]

    server = await asyncio.get_running_loop().create_server(session, "127.0.0.1", port, reuse_port=True)
    try:
        yield
    finally:
        server.close()
        for one in sessions:
            if one.transport:
                one.transport.abort()
