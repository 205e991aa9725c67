"""Danger: Stripe's SDK invents a key for each call, so a resend under a Stripe contract pays twice."""

from __future__ import annotations

import asyncio
import inspect
import os
import signal
import subprocess
import sys
import uuid
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import stripe
from support.allowed_warnings import allows, take_unraised
from support.bare_store import store
from support.released_builds import ROOT, SECOND, environment_of
from support.stripe_server import StripeServer, stripe_server

from effectlog import (
    Applied,
    EffectLog,
    NotApplied,
    Retry,
    RunHeld,
    current_attempt,
    durable_task,
    effect,
    operation_id,
)
from effectlog._core.context import Request, place
from effectlog.clients.stripe import request_options
from effectlog.destinations import STRIPE, STRIPE_V2
from effectlog.testing import crash_matrix

__all__ = ["store"]

# The oldest SDK passes its body to httpx in a deprecated way.
pytestmark = pytest.mark.filterwarnings("ignore:Use 'content=:DeprecationWarning")

APP = ROOT / "tests" / "apps" / "stripe_refunds.py"
CONTRACT = STRIPE.replace(settle=0)
AGAIN = Retry(max_attempts=3, delay=0)


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[StripeServer]:
    with stripe_server() as serving:
        for name, value in {
            "api_key": "sk_test_x",
            "api_base": serving.url,
            "max_network_retries": 0,
        }.items():
            monkeypatch.setattr(stripe, name, value)
        yield serving


@pytest.fixture
async def client(server: StripeServer, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Any]:
    http = stripe.HTTPXClient(allow_sync_methods=True)
    monkeypatch.setattr(stripe, "default_http_client", http)
    yield stripe.StripeClient(
        "sk_test_x", base_addresses={"api": server.url}, http_client=http, max_network_retries=0
    )
    http.close()
    await http.close_async()


def task_of(function: Callable[[], Any], **options: Any) -> Any:
    """Return a task that calls the function as an effect."""
    name = uuid.uuid4().hex
    pay = effect(key="pay", name=name, **{"destination": CONTRACT} | options)(function)

    async def body() -> None:
        await (pay() if inspect.iscoroutinefunction(function) else asyncio.to_thread(pay))

    return durable_task(name=name, retry=AGAIN)(body)


async def execute(function: Callable[[], Any], folder: Path, **options: Any) -> None:
    async with EffectLog(folder / "runs.db", check_store=False) as log:
        await log.run(task_of(function, **options))


async def sent_twice(
    write: Callable[[], Any], folder: Path, *, is_async: bool = False, **options: Any
) -> None:
    """Execute an effect whose first call ends in doubt after it has written."""
    errors = [TimeoutError()]

    def call() -> None:
        write()
        if errors:
            raise errors.pop()

    async def call_async() -> None:
        await write()
        if errors:
            raise errors.pop()

    await execute(call_async if is_async else call, folder, **options)


WRITES: dict[str, Callable[[Any], Any]] = {
    "module": lambda _: stripe.Refund.create(payment_intent="pi_1"),
    "module, async": lambda _: stripe.Refund.create_async(payment_intent="pi_1"),
    "v1": lambda client: client.v1.refunds.create({"payment_intent": "pi_1"}),
    "v1, async": lambda client: client.v1.refunds.create_async({"payment_intent": "pi_1"}),
    "v2": lambda client: client.v2.core.event_destinations.disable("ed_1"),
    "v2, async": lambda client: client.v2.core.event_destinations.disable_async("ed_1"),
    "v2 delete": lambda client: client.v2.core.event_destinations.delete("ed_1"),
    "v2 delete, async": lambda client: client.v2.core.event_destinations.delete_async("ed_1"),
    "raw": lambda client: client.raw_request("post", "/v1/refunds", amount=1),
}


@pytest.mark.parametrize("how", WRITES)
async def test_a_resend_has_the_first_key(
    how: str, server: StripeServer, client: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    await sent_twice(lambda: WRITES[how](client), tmp_path, is_async="async" in how)
    assert (len(server.keys), len(server.applied)) == (2, 1)
    assert "own_key" not in caplog.text


def transfer(client: Any, amount: int = 5, **options: Any) -> Any:
    return client.v1.transfers.create({"amount": amount, "currency": "eur", "destination": "a"}, options)


async def test_several_writes_stay_several(server: StripeServer, client: Any, tmp_path: Path) -> None:
    ids = set()

    def write() -> None:
        ids.add(operation_id())
        client.v1.customers.create({}, request_options())
        transfer(client)
        transfer(client)
        transfer(client, idempotency_key="mine")
        transfer(client, headers={"Idempotency-Key": "my header"})

    await sent_twice(write, tmp_path)
    (operation,) = ids
    assert server.keys[:5] == server.keys[5:] == list(server.applied)
    assert [server.keys[0], *server.keys[3:5]] == [operation, "mine", "my header"]


def test_the_form_of_a_key_never_changes(server: StripeServer, client: Any) -> None:
    """A resend after an upgrade must carry the key that the earlier build derived."""

    class Attempt:
        class view:
            run_id = "run"

    token = place.set(Request(Attempt(), "pay", STRIPE, None, "id"))  # type: ignore[arg-type]
    try:
        request_options()
        transfer(client)
    finally:
        place.reset(token)
    assert server.keys == ["id:f47aed95190b8c493a02613d:1"]


async def test_threads_and_tasks_of_the_call_count_together(
    server: StripeServer, client: Any, tmp_path: Path
) -> None:
    async def write() -> None:
        with ThreadPoolExecutor() as pool:
            await asyncio.gather(
                *(stripe.Refund.create_async(amount=1) for _ in range(2)),
                asyncio.to_thread(stripe.Refund.create, amount=1),
                asyncio.wrap_future(pool.submit(current_attempt().bind(stripe.Refund.create), amount=1)),
            )

    await sent_twice(write, tmp_path, is_async=True)
    assert (len(server.keys), len(server.applied)) == (8, 4)


async def test_the_sdks_own_retry_keeps_the_key(
    server: StripeServer, client: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stripe.HTTPClient, "_sleep_time_seconds", lambda *_: 0)
    server.loses = 1
    await sent_twice(lambda: transfer(client, max_network_retries=1), tmp_path)
    assert (len(server.keys), len(server.applied)) == (3, 1)


@pytest.mark.parametrize(("second", "applied"), [(5, 1), (6, 2)])
async def test_the_functions_own_retry_keeps_the_key_and_another_write_does_not(
    second: int, applied: int, server: StripeServer, client: Any, tmp_path: Path
) -> None:
    def write() -> None:
        with suppress(stripe.APIConnectionError):
            transfer(client, 5)
        transfer(client, second)

    server.loses = 1
    await execute(write, tmp_path)
    assert (len(server.keys), len(server.applied)) == (2, applied)


async def test_look_ups_plain_calls_and_other_contracts_keep_the_sdks_keys(
    server: StripeServer, client: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def find() -> Applied:
        transfer(client)
        return Applied(None)

    await sent_twice(operation_id, tmp_path, in_doubt=find)
    effect(key="plain", destination=STRIPE)(lambda: transfer(client))()
    assert "own_key" not in caplog.text
    await execute(lambda: transfer(client).id, tmp_path, destination=STRIPE.replace(name="bank"))
    assert [":" in key for key in server.keys] == [False] * 3
    assert "without reading its operation id" in caplog.text
    assert set(take_unraised()) == {"no-key"}


@pytest.mark.parametrize(("key", "warns"), [("mine", False), (None, True)])
async def test_without_a_contract_only_an_own_key_counts_as_sent(
    key: str | None, warns: bool, client: Any, tmp_path: Path
) -> None:
    await sent_twice(lambda: transfer(client, idempotency_key=key), tmp_path, destination=None, retry=AGAIN)
    assert take_unraised() == ["no-key"] * warns


def test_the_crash_matrix_sees_derived_keys(server: StripeServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stripe, "default_http_client", http := stripe.HTTPXClient(allow_sync_methods=True))
    report = crash_matrix(task_of(lambda: stripe.Refund.create().id), faults=("lost answer",))
    http.close()
    assert report.ok, report
    assert (len(server.keys), len(server.applied)) == (3, 2)


@pytest.mark.parametrize("how", ["swallows", "task group"])
@allows("no-key")
async def test_the_hold_gets_past_the_function(
    how: str, server: StripeServer, client: Any, tmp_path: Path
) -> None:
    """The first request was sent before the effect had a contract."""

    async def before() -> None:
        await stripe.Refund.create_async()
        raise TimeoutError

    async def after() -> None:
        if how == "swallows":
            with suppress(BaseException):
                await stripe.Refund.create_async()
        else:
            async with asyncio.TaskGroup() as group:
                group.create_task(stripe.Refund.create_async())

    name = uuid.uuid4().hex
    releases = [
        effect(key="pay", name=name, destination=CONTRACT)(after),
        effect(key="pay", name=name, in_doubt="resend")(before),
    ]

    @durable_task(name=name, retry=AGAIN)
    async def body() -> None:
        await releases.pop()()

    async with EffectLog(tmp_path / "runs.db", check_store=False) as log:
        with pytest.raises(RunHeld, match="POST /v1/refunds was not sent again") as held:
            await log.run(body)
        assert len(server.keys) == 1
        releases.append(effect(key="pay", name=name, destination=CONTRACT)(after))
        await log.resolve(held.value.run_id, "pay", NotApplied(), by="Ada")
        async with log.worker():
            await (await log.get_run(held.value.run_id)).result(timeout=20)
    assert len(server.keys) == 2


# --- Real kills, and earlier builds -------------------------------------------------------------------------


def play(steps: str, store: str, url: str, how: str = "plain") -> str:
    """Run the program once for each step, such as ``earlier:after``, and then to its end on this build."""
    for step in [*steps.split(), "today:"]:
        build, dies = step.split(":")
        environment = environment_of(SECOND) if build == "earlier" else os.environ
        done = subprocess.run(
            [sys.executable, APP, store, url, how],
            env={**environment, "DIES": dies},
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == (-signal.SIGKILL if dies else 0), done.stderr
    assert "own_key" not in done.stderr
    return done.stdout


def test_kills_make_one_refund(store: str, server: StripeServer) -> None:
    assert play("today:after today:after", store, server.url) == "re_1\n"
    assert (len(server.keys), len(server.applied)) == (3, 1)


@pytest.mark.history
@pytest.mark.slow
@pytest.mark.gate_runs("sqlite-*")
@pytest.mark.parametrize("steps", ["earlier:after", "earlier:after today:before"])
def test_a_doubt_of_an_earlier_build_is_held(steps: str, store: str, server: StripeServer) -> None:
    said = play(steps, store, server.url)
    assert said.startswith("held:")
    assert "random key" in said
    assert len(server.keys) == 1
    with EffectLog(store) as log:
        (doubt,) = log.sync.list_doubts()
    assert [choice.safe for choice in doubt.choices if choice.answer == "not_applied"] == [False]


@pytest.mark.history
@pytest.mark.slow
@pytest.mark.parametrize(
    ("steps", "how"),
    [("earlier:after", "id"), ("earlier:after", "own"), ("earlier:refused today:after", "plain")],
)
def test_what_an_earlier_build_left_safe_is_resent(
    steps: str, how: str, server: StripeServer, tmp_path: Path
) -> None:
    assert play(steps, str(tmp_path / "runs.db"), server.url, how) == "re_1\n"
    assert (len(server.keys), len(server.applied)) == (2, 1)


PROGRAM = """
import sys
from effectlog import EffectLog, durable_task, effect, operation_id
from effectlog.destinations import STRIPE
{before}

@effect(key="pay", destination=STRIPE)
def pay():
    {inside}

with EffectLog(sys.argv[1], check_store=False) as log:
    log.sync.run(durable_task(name="job")(lambda: pay()))
print("stripe" in sys.modules)
"""


def program(folder: Path, before: str, inside: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", PROGRAM.format(before=before, inside=inside), str(folder / "runs.db")]
    return subprocess.run(command, capture_output=True, text=True, check=True)


def test_a_program_without_the_sdk_does_not_import_it(tmp_path: Path) -> None:
    assert program(tmp_path, "", "operation_id()").stdout == "False\n"


RENAMED = """
import stripe
from stripe._api_requestor import _APIRequestor
stripe.api_key, stripe.api_base = "sk_test_x", {url!r}
owner = _APIRequestor if {piece!r} == "request_headers" else stripe.HTTPClient
# Only instances have the method, so the SDK works, but the patch can't find it.
method = vars(owner)[{piece!r}]
delattr(owner, {piece!r})
owner.__getattr__ = lambda self, name: method.__get__(self) if name == {piece!r} else getattr(None, name)
"""
SENDERS = [f"request{stream}_with_retries{way}" for stream in ("", "_stream") for way in ("", "_async")]


@pytest.mark.slow
@pytest.mark.parametrize("piece", ["request_headers", *SENDERS])
def test_an_sdk_that_the_patch_only_half_fits_warns(piece: str, server: StripeServer, tmp_path: Path) -> None:
    done = program(tmp_path, RENAMED.format(url=server.url, piece=piece), "stripe.Refund.create()")
    assert "can't supply keys to this release of Stripe's SDK" in done.stderr
    assert len(server.applied) == 1


@pytest.mark.slow
def test_such_an_sdk_still_refuses_a_second_write_with_one_key(server: StripeServer, tmp_path: Path) -> None:
    twice = "[stripe.Refund.create(amount=n, idempotency_key=operation_id()) for n in (1, 2)]"
    with pytest.raises(subprocess.CalledProcessError) as ended:
        program(tmp_path, RENAMED.format(url=server.url, piece="request_headers"), twice)
    assert "would be ignored as a duplicate" in ended.value.stderr
    assert len(server.keys) == 1


async def test_a_misused_key_of_v2_holds_the_run(server: StripeServer, client: Any, tmp_path: Path) -> None:
    def write() -> None:
        client.raw_request("post", "/v2/core/accounts", display_name=str(len(server.keys)))

    with pytest.raises(RunHeld, match="this key with other parameters"):
        await sent_twice(write, tmp_path, destination=STRIPE_V2.replace(settle=0))
    assert (len(server.keys), len(server.applied)) == (2, 1)
