"""Danger: the page offers a retry that would only replay a ``final=`` error."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from effectlog import Retry, RunFailed, durable_task, effect

if TYPE_CHECKING:
    from effectlog import EffectLog

pytestmark = pytest.mark.asyncio(loop_scope="session")


@effect(key="pay", final=LookupError)
def pay(final: bool) -> None:
    raise LookupError if final else ValueError


@durable_task(retry=Retry(max_attempts=1))
def order(final: bool) -> None:
    pay(final) if final else pay.__wrapped__(final)


@pytest.mark.parametrize("final", [False, True])
async def test_a_retry_is_offered_only_if_it_could_help(log: EffectLog, desk: Any, final: bool) -> None:
    with pytest.raises(RunFailed) as failed:
        await log.run(order, final)
    for path in ("/", f"/runs/{failed.value.run_id}"):
        text = (await desk().get(path)).text
        assert ("/retry" in text, "a new run" in text) == (not final, final)
