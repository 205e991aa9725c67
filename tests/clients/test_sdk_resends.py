"""The switches in ``docs/reference/providers.md`` stop the resends of the real SDKs."""

from __future__ import annotations

from typing import Any

import pytest
from mailgun.client import Client
from mailgun.config import RetryPolicy
from slack_sdk import WebClient, WebhookClient
from slack_sdk.errors import SlackApiError
from support import peers

from effectlog import EffectLog, RunFailed, RunHeld, caused_by, durable_task, effect
from effectlog.clients.failures import NOT_SENT, http_status

pytestmark = pytest.mark.slow


@effect(key="send", in_doubt="hold", not_applied=(caused_by(NOT_SENT), http_status(429)))
def by_mailgun(url: str, switched: bool) -> None:
    options = {"retry_policy": RetryPolicy(max_retries=0)} if switched else {}
    with Client(auth=("api", "key"), api_url=url, **options) as client:
        client.messages.create(domain="shop.example", data={"text": "hello"}).raise_for_status()


@effect(key="send", in_doubt="hold", not_applied=(NOT_SENT, http_status(429)))
def by_slack(url: str, switched: bool) -> None:
    client = WebClient("token", base_url=url, retry_handlers=[] if switched else None)
    client.chat_postMessage(channel="C1", text="hello")


@effect(key="send", in_doubt="hold", not_applied=(NOT_SENT, http_status(429)))
def by_webhook(url: str, switched: bool) -> None:
    response = WebhookClient(url, retry_handlers=[] if switched else None).send(text="hello")
    if response.status_code != 200:
        raise SlackApiError("not sent", response)


@effect(key="send", in_doubt="hold", not_applied=(caused_by(NOT_SENT), http_status(429)))
def by_telnyx(url: str, switched: bool) -> None:
    from telnyx import Telnyx  # Takes seconds, so only the process that runs these tests imports it.

    with Telnyx(api_key="key", base_url=url, **({"max_retries": 0} if switched else {})) as client:
        client.messages.send(to="+15550100", from_="+15550101", text="hello")


SENDERS = {"mailgun": by_mailgun, "slack": by_slack, "webhook": by_webhook, "telnyx": by_telnyx}


@durable_task(key="{sdk}:{switched}", retry="caller")
def notify(sdk: str, port: int, switched: bool) -> None:
    SENDERS[sdk](f"http://127.0.0.1:{port}", switched)


@pytest.mark.parametrize(("sdk", "copies"), [("mailgun", 4), ("slack", 2), ("webhook", 2), ("telnyx", 3)])
@pytest.mark.parametrize("switched", [False, True])
def test_only_the_switch_stops_copies_after_a_lost_answer(
    tmp_path: Any, monkeypatch: pytest.MonkeyPatch, sdk: str, copies: int, switched: bool
) -> None:
    monkeypatch.setattr(RetryPolicy, "calculate_delay", lambda *_: 0)
    with peers.hanging_up() as (port, received), EffectLog(tmp_path / "runs.db"), pytest.raises(RunHeld):
        notify(sdk, port, switched)
    assert len(received) == (1 if switched else copies)


@pytest.mark.parametrize("sdk", SENDERS)
def test_a_refused_connection_holds_no_run(tmp_path: Any, sdk: str) -> None:
    with (
        peers.refusing() as port,
        EffectLog(tmp_path / "runs.db"),
        pytest.raises(RunFailed, match=r"refused|Connection error"),
    ):
        notify(sdk, port, True)


@pytest.mark.parametrize("sdk", ["mailgun", "slack", "webhook"])  # ``test_hidden_retries.py`` has Telnyx.
def test_a_refused_retry_after_a_lost_answer_stays_a_doubt(
    tmp_path: Any, monkeypatch: pytest.MonkeyPatch, sdk: str
) -> None:
    monkeypatch.setattr(RetryPolicy, "calculate_delay", lambda *_: 0)
    with peers.vanishing() as port, EffectLog(tmp_path / "runs.db"), pytest.raises(RunHeld):
        notify(sdk, port, False)


@pytest.mark.parametrize("sdk", SENDERS)
def test_a_rate_limit_holds_no_run(tmp_path: Any, sdk: str) -> None:
    with (
        peers.scripted((429, "{}"), (200, '{"ok": true}')) as (url, received),
        EffectLog(tmp_path / "runs.db"),
    ):
        port = int(url.rpartition(":")[2])
        with pytest.raises(RunFailed):
            notify(sdk, port, True)
        notify(sdk, port, True)
    assert len(received) == 2
