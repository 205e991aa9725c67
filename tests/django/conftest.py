"""The shop of docs/guides/django.md, and a real mail server."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Iterator
from email import message_from_bytes
from email.message import Message
from pathlib import Path
from typing import Any

import pytest
from aiosmtpd.controller import Controller
from django_project import Project, build


@pytest.fixture(scope="session")
def built_project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build(tmp_path_factory.mktemp("project"))


@pytest.fixture
def project(built_project: Path, tmp_path: Path, request: pytest.FixtureRequest) -> Project:
    """The shop on SQLite, or on PostgreSQL if the test's parameter ``database`` says so."""
    made = Project(built_project, tmp_path / "project")
    if "database" in request.fixturenames and request.getfixturevalue("database") == "postgres":
        made.use_postgres(request.getfixturevalue("postgres_database"))
    return made


class Mailbox:
    """Accepts mail, except that a recipient's name may ask for a refusal or a lost answer."""

    def __init__(self) -> None:
        self.mails: list[Message] = []
        self.tries: list[str] = []
        self.silent = False
        """Accept mail, but give no answer until the sender hangs up."""
        self.may_answer = threading.Event()
        self.may_answer.set()

    async def handle_DATA(self, server: Any, _session: Any, envelope: Any) -> str:
        (to,) = envelope.rcpt_tos
        self.tries.append(to)
        first = self.tries.count(to) == 1
        if "unknown" in to or ("busy" in to and first):
            return "550 No such user" if "unknown" in to else "451 Try again"
        self.mails.append(message_from_bytes(envelope.content))
        if self.silent:
            await asyncio.Event().wait()
        while not self.may_answer.is_set():
            await asyncio.sleep(0.01)
        if "lost" in to and first:
            server.transport.abort()
        return "250 OK"


@pytest.fixture
def mailbox(project: Project) -> Iterator[Mailbox]:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    controller = Controller(box := Mailbox(), hostname="127.0.0.1", port=port, server_hostname="localhost")
    controller.start()
    project.environment["SMTP_PORT"] = str(port)
    yield box
    controller.stop()
