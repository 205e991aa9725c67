"""What the task backend adds to a request's transaction on PostgreSQL."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import pytest
from support.postgres_commands import psql
from support.round_trips import RoundTrips

if TYPE_CHECKING:
    from django_project import Project

REQUEST = """
import django; django.setup()
from django.db import connection, transaction
from effectlog.django import get_log
from shop.tasks import fulfil

get_log()
connection.close()
connection.settings_dict["PORT"] = {port}  # Only Django's connection goes through the proxy.
with transaction.atomic():
    fulfil.enqueue(1)
"""


@pytest.mark.slow
async def test_an_enqueue_takes_two_and_is_announced_though_the_process_exits(
    project: Project, postgres_database: str
) -> None:
    project.use_postgres(postgres_database)
    trips, heard = RoundTrips(postgres_database), asyncio.Event()
    async with trips.running() as url, psql(postgres_database) as listener:
        await listener.add_listener("effectlog", lambda *_: heard.set())
        await asyncio.to_thread(project.run, "-c", REQUEST.format(port=urlsplit(url).port))
        await asyncio.wait_for(heard.wait(), 20)
    begin, commit = (at for at, sent in enumerate(trips.requests) if b"BEGIN" in sent or b"COMMIT" in sent)
    assert commit - begin - 1 == 2
    assert b"notify" not in trips.sent.lower()
