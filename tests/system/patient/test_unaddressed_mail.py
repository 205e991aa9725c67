"""Danger: a mail that has no recipient is retried for a day, or pauses all other mail."""

from __future__ import annotations

import smtplib
from collections.abc import Iterator
from email.message import EmailMessage
from typing import Any
from uuid import uuid4

import pytest
from support.mail_server import mail_server, reserved_port
from support.moved_time import HOUR

from effectlog import RunFailed, durable_task, effect
from effectlog.clients.failures import NOT_SENT, REFUSED_SMTP
from effectlog.destinations import SMTP

pytestmark = [pytest.mark.framework, pytest.mark.parametrize("store", ["sqlite"], indirect=True)]


@pytest.fixture
def port() -> Iterator[int]:
    with reserved_port() as port, mail_server(port):
        yield port


def mailing(port: int, retry: str, **options: Any) -> Any:
    @effect(key="mail", name=uuid4().hex, in_doubt="resend", not_applied=NOT_SENT, **options)
    def send(to: list[str]) -> None:
        message = EmailMessage()
        message["From"] = "shop@example.org"
        if to:
            message["To"] = ", ".join(to)
        with smtplib.SMTP("127.0.0.1", port, "localhost", timeout=20) as client:
            client.send_message(message)

    return durable_task(name=uuid4().hex, retry=retry)(lambda to: send(to))  # noqa: PLW0108 - no sender


async def test_a_patient_run_fails_at_once(log, clock, port: int) -> None:
    run = await log.enqueue(job := mailing(port, "patient", final=REFUSED_SMTP), [])
    async with log.worker(tasks=[job]):
        await clock.work(log, HOUR, step=HOUR)
    record = await run.record()
    assert (record.state, len(record.attempts), record.effects[0].requests) == ("failed", 1, 1)
    assert "SMTPRecipientsRefused" in record.error.type + record.error.message


async def test_it_is_no_outage_of_the_server(log, port: int) -> None:
    job = mailing(port, "caller", destination=SMTP.replace(pause_after=2))
    for _ in range(2):
        with pytest.raises(RunFailed, match="SMTPRecipientsRefused"):
            await log.run(job, [])
    assert [limit for limit in await log.list_limits() if limit.down_since] == []
    await log.run(job, ["ann@example.com"])
