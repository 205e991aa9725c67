"""Danger: an effect is resent without any idempotency key, and the duplicate is silent."""

from __future__ import annotations

import asyncio
import uuid
import warnings
from collections.abc import Callable, Iterator
from typing import Any

import httpx
import pytest
from support import peers
from support.allowed_warnings import take_unraised

from effectlog import (
    Destination,
    EffectLog,
    EffectLogWarning,
    Retry,
    RunFailed,
    durable_task,
    effect,
    operation_id,
)
from effectlog.clients.httpx import EffectKeyAuth
from effectlog.testing import crash_matrix

BANK = Destination("bank", key_field="Idempotency-Key", settle=0)


@pytest.fixture
def warned() -> Iterator[list[warnings.WarningMessage]]:
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", EffectLogWarning)
        yield caught


def task_of(send: Callable[[], object] = str, **options: Any) -> Any:
    """Return a task whose effect calls ``send``, and loses its first ``lost`` responses."""
    name, calls = uuid.uuid4().hex, []

    @effect(key="pay", name=name, ignore="lost", **options)
    def pay(lost: int) -> None:
        send()
        calls.append(None)
        if len(calls) <= lost:
            raise ConnectionError  # The task's own ``Retry`` resends this one, even without a key.

    return durable_task(name=name, retry=Retry(max_attempts=3, delay=0))(lambda lost=0: pay(lost))


@pytest.mark.parametrize("in_doubt", [None, "resend", "hold"])
async def test_a_contract_without_a_key_warns_once_at_the_first_run(
    in_doubt: str | None, log: EffectLog, warned: list[warnings.WarningMessage]
) -> None:
    task = task_of(destination=BANK, in_doubt=in_doubt)
    await log.run(task)
    (warning,) = warned
    assert "returned without reading its operation id, so bank" in str(warning.message)
    assert "own_key=True" in str(warning.message)
    assert warning.filename == __file__
    await log.run(task)
    assert len(warned) == 1


@pytest.mark.parametrize(
    ("method", "options", "warns"),
    [
        ("POST", {}, True),
        ("GET", {}, False),
        ("PUT", {}, False),
        ("POST", {"in_doubt": "hold"}, False),
        ("POST", {"destination": BANK}, False),
        ("POST", {"destination": Destination("chat", on_repeat="ignores")}, False),
    ],
)
async def test_an_adapter_without_a_contract_warns_at_the_first_run(
    method: str, options: dict[str, Any], warns: bool, log: EffectLog, warned: list[warnings.WarningMessage]
) -> None:
    with peers.answering(200, {}) as (url, _), httpx.Client(auth=EffectKeyAuth()) as client:
        await log.run(task_of(lambda: client.request(method, url), **{"in_doubt": "resend"} | options))
    found = [(one.filename, "adapter sent no idempotency key" in str(one.message)) for one in warned]
    assert found == [(__file__, True)] * warns


async def test_the_warning_points_at_an_async_method(
    log: EffectLog, warned: list[warnings.WarningMessage]
) -> None:
    class Shop:
        @effect(key="pay", destination=BANK)
        async def pay(self) -> None: ...

    @durable_task
    async def buy() -> None:
        await asyncio.gather(Shop().pay())

    await log.run(buy)
    assert [warning.filename for warning in warned] == [__file__]


@pytest.mark.parametrize("options", [{"destination": BANK}, {}])
async def test_no_warning_raises_into_the_body(
    options: dict[str, Any], log: EffectLog, caplog: pytest.LogCaptureFixture
) -> None:
    await log.run(task_of(**options), 1)  # The suite turns warnings into errors.
    assert caplog.text.count("own_key=True") == 1
    assert take_unraised() == ["no-key"]


async def test_a_resend_without_a_policy_warns_once_and_names_no_id(
    log: EffectLog, warned: list[warnings.WarningMessage], caplog: pytest.LogCaptureFixture
) -> None:
    await log.run(task_of(), 2)
    (warning,) = warned
    assert "may be a duplicate" in str(warning.message)
    assert "in_doubt=" in str(warning.message)
    assert warning.filename == __file__
    (run,) = await log.list_runs()
    assert "is sent again" in caplog.text
    assert run.effects[0].operation_id not in caplog.text


async def test_a_resend_that_never_returns_warns_if_the_function_is_known(
    log: EffectLog, warned: list[warnings.WarningMessage]
) -> None:
    task = task_of()
    await log.run(task)
    assert not warned
    with pytest.raises(RunFailed):
        await log.run(task, 9)
    assert ["may be a duplicate" in str(warning.message) for warning in warned] == [True]


def own_header() -> None:
    transport = httpx.MockTransport(lambda _: httpx.Response(200))
    with httpx.Client(auth=EffectKeyAuth(), transport=transport) as client:
        client.post("http://bank.invalid/pay", headers={"Idempotency-Key": "mine"})


KEYED = {"reads the id": {"send": operation_id}, "declared": {"own_key": True}, "seen": {"send": own_header}}


@pytest.mark.parametrize(
    "options",
    [
        *KEYED.values(),
        *(keyed | {"destination": BANK} for keyed in KEYED.values()),
        {"in_doubt": "resend"},
        {"in_doubt": "resend", "destination": BANK.replace(on_repeat="ignores")},
        {"not_applied": ConnectionError},
        {"transactional": True},
    ],
)
async def test_a_key_or_a_declared_policy_is_quiet(
    options: dict[str, Any], log: EffectLog, warned: list[warnings.WarningMessage]
) -> None:
    await log.run(task_of(**options), 2)
    assert not warned


@pytest.mark.parametrize("contract", [BANK, None])
@pytest.mark.parametrize("how", KEYED)
def test_the_crash_matrix_accepts_any_key(how: str, contract: Destination | None) -> None:
    crash_matrix(task_of(destination=contract, **KEYED[how]), faults=("lost answer",)).raise_if_unsafe()


def test_the_crash_matrix_does_not_trust_a_contract_without_a_key() -> None:
    (problem,) = crash_matrix(task_of(destination=BANK), faults=("crash",)).problems
    assert problem.startswith("effect 'pay' would happen 2 times: no key was seen")
