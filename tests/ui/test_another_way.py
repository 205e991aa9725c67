"""Danger: a person approves a request without learning that an earlier attempt has gone another way."""

from __future__ import annotations

from html import unescape
from typing import Any

import pytest

from effectlog import EffectLog, Retry, RunHeld, current_attempt, durable_task, effect

pytestmark = pytest.mark.asyncio(loop_scope="session")


@effect(key="{action}", in_doubt="hold")
def request(action: str) -> None: ...


@durable_task(retry=Retry(delay=0))
def order() -> None:
    if current_attempt().number == 1:
        request("<b>refund")
        raise LookupError
    request("ship")


async def test_each_page_names_both_steps_as_text(log: EffectLog, desk: Any) -> None:
    with pytest.raises(RunHeld):
        await log.run(order)
    (question,) = await log.list_questions()
    for path in ("/", run := f"/runs/{question.run_id}", f"{run}/questions/{question.id}"):
        text = (await desk().get(path)).text
        assert "<b>refund" not in text
        assert "Applied: effect '<b>refund'" in unescape(text)
        assert "Would be sent: effect 'ship'.\nApprove: it is sent too" in unescape(text)
        assert "\nReject: it is never sent" in text
    assert "continue on its new way" in text
