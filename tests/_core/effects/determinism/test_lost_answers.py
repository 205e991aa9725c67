"""Danger: a refused resend looks like "not sent", so the task fails over although the provider has paid."""

from __future__ import annotations

import socket
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from support.on_each_store import log, reached, store
from support.providers import Providers, current, providers, task

from effectlog import EffectLog, EffectLogWarning, Retry, RunFailed, RunHeld, effect
from effectlog.clients.failures import NOT_SENT
from effectlog.destinations import STRIPE

__all__ = ["log", "providers", "store"]

DECLARED = pytest.mark.parametrize("declared", ["not_applied", "final", ""])


def charging(declared: str, errors: Any = ConnectionRefusedError, **options: Any) -> Any:
    @effect(key="charge:{name}", in_doubt="resend", **({declared: errors} if declared else {}), **options)
    def charge(name: str) -> str:
        return current.request(name)

    return charge


def failing_over(charge: Any, caught: Any = ConnectionRefusedError) -> Any:
    def pay() -> str:
        try:
            return charge("a")
        except caught:
            return charge("b")

    return task(pay, "caller", key="order")


@DECLARED
@pytest.mark.parametrize("stacked", [False, True])
def test_the_caller_gets_the_unanswered_requests_error(
    store: str, providers: Providers, declared: str, stacked: bool
) -> None:
    charge = charging(declared)
    pay = failing_over(task(charge, "caller", key="{name}") if stacked else charge)
    providers.errors["a"] = [ConnectionResetError(104, "lost")]
    providers.down("a", "a")
    with EffectLog(store):
        for _ in range(3):
            with pytest.raises(ConnectionResetError, match="lost") as raised:
                pay()
            assert (raised.value.errno, raised.value.__cause__) == (104, None)
        assert (pay(), providers.requests) == ("a", {"a": 4})


async def test_an_effects_own_retry_raises_the_unanswered_requests_error(
    log: EffectLog, providers: Providers
) -> None:
    providers.errors["a"] = [ConnectionResetError(), ConnectionRefusedError()]
    with pytest.raises(RunFailed, match="ConnectionResetError"):
        await log.run(failing_over(charging("not_applied", retry=Retry(max_attempts=2, delay=0))))
    assert providers.requests == {"a": 2}


async def test_a_caught_lost_answer_is_not_replayed_as_a_refusal(
    log: EffectLog, providers: Providers
) -> None:
    charge = charging("not_applied", retry=Retry(max_attempts=2, delay=0))

    def pay() -> None:
        with suppress(ConnectionResetError):
            charge("a")
        charge("b")
        providers.interrupt()

    providers.errors["a"] = [ConnectionResetError(), ConnectionRefusedError()]
    with pytest.warns(EffectLogWarning, match="caught-doubt"):
        await log.run(task(pay))
    assert providers.requests == {"a": 2, "b": 1}


async def test_undeclared_refusals_without_a_lost_answer_are_raised_unchanged(
    log: EffectLog, providers: Providers
) -> None:
    pay = task(charging(""), "caller", key="{name}")
    providers.errors["a"] = [ConnectionRefusedError(f"number {number}") for number in range(3)]
    for number in range(3):
        with pytest.raises(RunFailed, match=f"ConnectionRefusedError: number {number}"):
            await log.run(pay, "a")


async def test_a_refused_resends_retry_after_delays_the_next_attempt(
    log: EffectLog, providers: Providers
) -> None:
    providers.errors["a"] = [TimeoutError(), refusal := ConnectionRefusedError()]
    refusal.retry_after = 3600
    async with log.worker(tasks=[pay := task(charging("not_applied"))]):
        run = await log.enqueue(pay, "a")
        while len((record := await reached(run, "pending")).attempts) < 2:
            pass
    assert record.error.type == "TimeoutError"
    assert (record.due_at - record.created_at).total_seconds() >= 3600


class Answered(Exception):
    def __init__(self, status: int) -> None:
        self.status_code = status


async def test_no_final_error_of_a_resend_starts_a_fallback(log: EffectLog, providers: Providers) -> None:
    pay = failing_over(charging("final", Answered), Answered)
    providers.errors["a"] = [TimeoutError(), Answered(503), Answered(429), Answered(402)]
    for _ in range(3):
        with pytest.raises(RunFailed, match="TimeoutError"):
            await log.run(pay)
    with pytest.raises(RunHeld):
        await log.run(pay)
    assert providers.requests == {"a": 4}


@pytest.mark.parametrize("final", [LookupError, ()])
async def test_a_refused_resend_is_recognised_behind_raise_from_none(
    log: EffectLog, providers: Providers, final: Any
) -> None:
    @effect(key="charge:{name}", in_doubt="resend", final=final)
    def charge(name: str) -> str:
        try:
            return providers.request(name)
        except ConnectionRefusedError:
            raise LookupError("down") from None

    pay = failing_over(charge, LookupError)
    providers.errors["a"] = [TimeoutError(), ConnectionRefusedError()]
    for _ in range(2):
        with pytest.raises(RunFailed, match="TimeoutError"):
            await log.run(pay)


async def test_a_fallbacks_final_error_is_not_mistaken_for_a_refused_resend(
    log: EffectLog, providers: Providers
) -> None:
    pay = failing_over(charging("not_applied", final=LookupError, destination=STRIPE.replace(settle=0)))
    providers.errors |= {"a": [ConnectionRefusedError()], "b": [TimeoutError(), LookupError()]}
    for error in ("TimeoutError", "LookupError"):
        with pytest.raises(RunFailed, match=error):
            await log.run(pay)


async def test_on_divergence_hold_holds_a_final_error_after_a_lost_answer(
    log: EffectLog, providers: Providers
) -> None:
    providers.errors["a"] = [TimeoutError(), LookupError()]
    with pytest.raises(RunHeld, match="is in doubt"):
        await log.run(task(charging("final", LookupError), on_divergence="hold"), "a")


KILLED = """
import os, sys
from effectlog import EffectLog, durable_task, effect

store, declared, stage = sys.argv[1:]

@durable_task(key="{name}", retry="caller")
@effect(key="charge", in_doubt="resend", **({declared: ConnectionRefusedError} if declared else {}))
def charge(name):
    if stage == "down":
        raise ConnectionRefusedError
    os.kill(os.getpid(), 9)

with EffectLog(store):
    try:
        charge("a")
    except OSError as error:
        print(type(error).__name__)
"""


@DECLARED
@pytest.mark.slow
def test_a_refused_resend_after_a_kill_raises_timeout_error(tmp_path: Path, declared: str) -> None:
    (script := tmp_path / "shop.py").write_text(KILLED, encoding="utf-8")
    stages = ["kill", "down"] if declared else ["down", "kill", "down"]
    for stage in stages:
        command = [sys.executable, script, tmp_path / "shop.db", declared, stage]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.stdout == "TimeoutError\n"


@DECLARED
@pytest.mark.framework
def test_a_real_server_that_dies_in_a_request_causes_no_fail_over(tmp_path: Path, declared: str) -> None:
    import httpx

    def serve_once() -> None:
        with server:
            connection, _ = server.accept()
        with connection:
            connection.recv(4096)

    @effect(key="charge:{name}", in_doubt="resend", **({declared: NOT_SENT} if declared else {}))
    def charge(name: str) -> None:
        asked.append(name)
        httpx.post(url, trust_env=False)

    server, asked = socket.create_server(("127.0.0.1", 0)), []
    url, pay = f"http://127.0.0.1:{server.getsockname()[1]}/pay", failing_over(charge, httpx.ConnectError)
    (thread := threading.Thread(target=serve_once)).start()
    with EffectLog(tmp_path / "shop.db"):
        for _ in range(2):
            with pytest.raises(httpx.RemoteProtocolError) as raised:
                pay()
            assert raised.value.request.url == url
    thread.join()
    assert asked == ["a", "a"]
