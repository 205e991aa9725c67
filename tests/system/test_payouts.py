"""Danger: a bank's search is broken, and healthy payouts stop; or the tools hide who is still unpaid."""

from __future__ import annotations

import asyncio
import re
import shlex
import threading
import urllib.request
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.error import HTTPError

import pytest
from support.allowed_warnings import allows
from support.moved_time import MINUTE, clock
from support.on_each_store import reached, store
from support.polling import eventually
from support.terminal import Terminal

from effectlog import (
    Applied,
    Destination,
    EffectLog,
    NotApplied,
    Retry,
    current_log,
    durable_task,
    effect,
    join,
)
from effectlog.store import commands as c

__all__ = ["clock", "store"]
pytestmark = [pytest.mark.slow, allows("no-key")]


class Bank(ThreadingHTTPServer):
    """It pays each transfer that it gets, also if it then answers with an error."""

    request_queue_size = 100

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.transfers, self.search = 200, 500
        """The status of each kind of answer. A search with 0 never gets one."""
        self.pays = True
        self.paid: Counter[str] = Counter()
        self.requests: Counter[str] = Counter()
        self.closing = threading.Event()

    async def call(self, method: str, seller: str) -> str:
        def send() -> str:
            request = urllib.request.Request(f"http://127.0.0.1:{self.server_port}/{seller}", method=method)
            timeout = 0.05 if (method, self.search) == ("GET", 0) else 30
            try:
                with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
                    request, None, timeout
                ) as got:
                    return got.read().decode()
            except HTTPError as error:
                error.close()
                raise

        return await asyncio.to_thread(send)


class _Handler(BaseHTTPRequestHandler):
    server: Bank

    def do_POST(self) -> None:
        self.server.paid[self.path[1:]] += self.server.pays
        self._answer(self.server.transfers, b"paid")

    def do_GET(self) -> None:
        if not self.server.search:
            self.server.requests["GET"] += 1
            self.server.closing.wait()
        else:
            self._answer(self.server.search, b"paid" * self.server.paid[self.path[1:]])

    def _answer(self, status: int, body: bytes) -> None:
        self.server.requests[self.command] += 1
        self.send_response(status)
        if status in (429, 503):
            self.send_header("Retry-After", "1800")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


bank: Bank


@pytest.fixture(autouse=True)
def _bank() -> Iterator[None]:
    global bank
    with Bank() as bank:
        threading.Thread(target=bank.serve_forever, args=[0.01], daemon=True).start()
        yield
        bank.closing.set()
        bank.shutdown()


@pytest.fixture
async def log(clock) -> AsyncIterator[EffectLog]:
    clock.monotonic = clock.boot  # SQLite times its pauses by this, so it must move too.
    async with clock.log() as opened:
        yield opened


@pytest.fixture
def terminal(tmp_path, store) -> Terminal:
    return Terminal(tmp_path, store)


BANK = Destination("bank with a search", on_repeat="ignores", pause_after=5, settle=0)


async def search(seller: str) -> Applied | NotApplied:
    return Applied("paid") if await bank.call("GET", seller) else NotApplied()


@effect(key="transfer", destination=BANK, in_doubt=search)
async def transfer(seller: str) -> str:
    return await bank.call("POST", seller)


@durable_task(name="payouts.payout", key="payout:{seller}", retry=Retry(max_attempts=5, delay=0.01))
async def payout(seller: str) -> str:
    return await transfer(seller)


async def leave_in_doubt(log: EffectLog, sellers: int) -> list:
    """Make payouts whose answer is a 500. Healthy ones between them keep the breaker closed."""
    runs = []
    for number in range(sellers):
        bank.transfers = 500
        runs.append(await log.enqueue(payout, f"old-{number}"))
        await eventually(runs[-1].record, lambda record: record.effects and record.effects[0].error)
        bank.transfers = 200
        await (await log.enqueue(payout, f"between-{number}")).result(30)
    return runs


async def all_parked(log: EffectLog) -> None:
    def is_quiet(runs: list) -> bool:
        return not any(run.state in ("running", "pending") for run in runs)

    await eventually(lambda: log.list_runs(values=False), is_quiet, timeout=30)


async def down_since(log: EffectLog) -> object:
    return next((one.down_since for one in await log.list_limits() if one.name == BANK.name), None)


async def goes_down(log: EffectLog) -> None:
    await log.run_service.engine.commit(c.NoteOutage(BANK.name, down=True))


async def pay_twenty(log: EffectLog, clock, seconds: float) -> int:
    """Return how many of 20 new payouts are made within so many seconds, each once."""
    await log.enqueue_many(payout, [(f"new-{number}",) for number in range(20)])
    await clock.work(log, seconds, step=1)
    return sum(bank.paid[f"new-{number}"] == 1 for number in range(20))


@pytest.mark.gate_runs("*-500", "sqlite-*")
@pytest.mark.parametrize("status", [500, 429, 503, 0], ids=["500", "429", "503", "timeout"])
async def test_a_broken_search_stops_no_healthy_payout(log, clock, status) -> None:
    bank.search = status
    async with log.worker(tasks=[payout]):
        await leave_in_doubt(log, 6)
        await all_parked(log)
        clock.advance(MINUTE)  # All six look up again, with no answer between them.
        await clock.work(log, 0)
        assert await down_since(log) is None
        assert await pay_twenty(log, clock, 0) == 20
    if status in (429, 503):
        assert bank.requests["GET"] == 6, "each look-up obeys its own Retry-After"
    assert set(bank.paid.values()) == {1}


@pytest.mark.gate_runs("*")
async def test_look_ups_leave_the_probe_to_a_payout_after_a_real_outage(log, clock) -> None:
    bank.transfers = 500
    await log.enqueue_many(payout, [(f"old-{number}",) for number in range(12)])
    async with log.worker(tasks=[payout], concurrency=12):
        await eventually(lambda: down_since(log))
        await all_parked(log)
        bank.transfers = 200
        assert await pay_twenty(log, clock, 9) == 20
        assert await down_since(log) is None
    assert set(bank.paid.values()) == {1}


async def test_a_pause_ends_when_only_look_ups_wait(log, clock) -> None:
    async with log.worker(tasks=[payout]):
        (run,) = await leave_in_doubt(log, 1)
        await goes_down(log)
        await clock.work(log, 20, step=2)
        assert await down_since(log) is not None, "a look-up's error is no answer"
        bank.search = 200
        await clock.work(log, 2 * MINUTE, step=2)
        assert await run.result(30) == "paid"
        await eventually(lambda: down_since(log), lambda since: since is None)
    assert bank.paid["old-0"] == 1


def shows_the_error(terminal: Terminal, run_id: str) -> None:
    for command in (["show", run_id], ["doubts"]):
        assert re.search(
            r"last look-up +urllib.error.HTTPError: HTTP Error 500", terminal.inside(*command).out
        )
    assert "look-ups fail with urllib.error.HTTPError (1 doubt)" in terminal.inside("doctor").out


@pytest.mark.parametrize("pause", ["an operator's", "an outage's", "asked for"])
async def test_a_pause_stops_look_ups_and_the_tools_keep_their_error(log, clock, terminal, pause) -> None:
    stop = {
        "an operator's": c.PauseLimit(BANK.name, "ann"),
        "an outage's": c.NoteOutage(BANK.name, down=True),
        "asked for": c.SlowDownAll(BANK.name, 600),
    }[pause]
    async with log.worker(tasks=[payout]):
        (run,) = await leave_in_doubt(log, 1)
        record = await reached(run, "waiting")
    searches = bank.requests["GET"]
    for _ in range(2):  # The error passes through attempts that make no look-up.
        clock.advance(max(0, record.due_at.timestamp() - clock.wall()) + 1)
        await log.run_service.engine.commit(c.PauseLimit(BANK.name, None), stop)
        async with log.worker(tasks=[payout]):
            before = len(record.attempts)
            record = await eventually(run.record, lambda now, n=before: now.waiting and now.attempts[n:])
        assert (record.waiting.kind, bank.requests["GET"]) == ("rate", searches)
        shows_the_error(terminal, run.id)


async def test_the_tools_keep_the_error_until_a_look_up_answers(log, clock, terminal) -> None:
    async with log.worker(tasks=[payout]):
        (run,) = await leave_in_doubt(log, 1)
        await reached(run, "waiting")
    (stored,) = (await log.run_service.stored(run.id)).effects
    await log.run_service.engine.commit(c.LookAgain(run.id, stored.key, stored.version))
    assert (await run.record()).state == "pending"
    shows_the_error(terminal, run.id)
    bank.search = 200
    async with log.worker(tasks=[payout]):
        await run.result(30)
    assert "look-ups fail" not in terminal.inside("doctor").out


# --- Copies -------------------------------------------------------------------------------------------------

KEYS = Destination("bank with keys", settle=0)


@pytest.mark.gate_runs("*")
async def test_doctor_lists_a_resend_after_a_miss_unless_its_key_is_recognised(log, terminal) -> None:
    def task_for(name: str, contract: Destination, *, new_operation: bool = False):
        async def misses(seller: str) -> NotApplied:
            bank.transfers = 200
            return NotApplied(new_operation=new_operation)

        @durable_task(name=f"payouts.{name}", key="{seller}", retry=Retry(max_attempts=2, delay=0.01))
        @effect(name=f"payouts.{name}.send", key="transfer", destination=contract, in_doubt=misses)
        async def send(seller: str) -> str:
            return await bank.call("POST", seller)

        return send

    tasks = {
        "no-keys": task_for("no-keys", BANK),
        "keys": task_for("keys", KEYS),
        "new-key": task_for("new-key", KEYS, new_operation=True),
        "forgets": task_for("forgets", KEYS.replace(after_5xx="unknown")),
    }
    async with log.worker(tasks=[*tasks.values()]):
        for seller, task in tasks.items():
            bank.transfers = 500
            await (await log.enqueue(task, seller)).result(30)
    assert bank.paid == dict.fromkeys(tasks, 2)
    found = terminal.inside("doctor", "--since", "1h", "--json").json
    assert {found["run_keys"][copy["run_id"]] for copy in found["copies"]} == tasks.keys() - {"keys"}
    shown = terminal.inside("doctor", "--since", "1h").out
    assert "3 effects may have been applied twice" in shown
    assert all(
        re.search(f"^{run_id} +{key}$", shown, re.MULTILINE) for run_id, key in found["run_keys"].items()
    )


# --- A succeeded run with a doubt ---------------------------------------------------------------------------


@effect(key="transfer:{seller}", destination=KEYS, in_doubt="resend")
async def keyed_transfer(seller: str) -> str:
    return await bank.call("POST", seller)


@durable_task(name="payouts.tolerant", key="tolerant:{month}")
async def tolerant(month: str, seller: str) -> None:
    with suppress(HTTPError):
        await keyed_transfer(seller)


@allows("caught-doubt")
async def test_the_advice_for_a_succeeded_run_pays_once_before_doctor_is_content(log, terminal) -> None:
    bank.transfers, bank.pays = 500, False
    async with log.worker(tasks=[tolerant]):
        await reached(await log.enqueue(tolerant, "may", "ann"), "succeeded")
        bank.transfers, bank.pays = 200, True
        advice = terminal.inside("doubts").out
        assert "then retry" not in advice
        assert "--new-operation" not in advice
        assert "first send it by hand, or in a new run that does nothing else" in advice
        assert (terminal.inside("doctor").code, bank.paid["ann"]) == (1, 0)
        await (await log.enqueue(tolerant, "may, again", "ann")).result(30)
        (command,) = re.findall(r"effectlog (resolve .*--not-applied.*)", advice)
        assert terminal.inside(*shlex.split(command.replace("YOU", "bob"))).code == 0
        assert terminal.inside("doctor").code == 0
    assert (bank.requests, bank.paid) == ({"POST": 2}, {"ann": 1})


# --- A batch ------------------------------------------------------------------------------------------------


@durable_task(name="payouts.child", key="seller:{number}")
@effect(key="transfer", in_doubt="hold")
async def child(number: int) -> None:
    if number < 6:
        raise TimeoutError


@durable_task(name="payouts.batch", key="batch:{size}")
async def batch(size: int) -> None:
    await join([await current_log().enqueue(child, number) for number in range(size)])


async def stopped_batch(log: EffectLog, size: int):
    async with log.worker(tasks=[batch]):
        parent = await log.enqueue(batch, size)
        await reached(parent, "waiting")
    async with log.worker(tasks=[child]):
        await eventually(lambda: log.list_runs(state="held"), lambda held: len(held) == 6, timeout=60)
        await all_parked(log)
    return parent


async def test_doctor_tells_no_parent_to_enqueue_what_it_has_enqueued(log, terminal) -> None:
    await stopped_batch(log, 7)
    found = terminal.inside("doctor").out
    assert "A held run also stops payouts.batch (1 run)" in found
    assert "enqueue" not in found


async def test_a_parent_waits_only_for_the_children_that_have_not_ended(log, terminal) -> None:
    parent = await stopped_batch(log, 30)
    assert re.search(r"^waits for +6 of 30 runs;", terminal.inside("show", parent.id).out, re.MULTILINE)
    for command in (["runs", "--state", "waiting"], ["show", parent.id, "--tree"]):
        assert "waits for 6 of 30 runs;" in terminal.inside(*command).out


async def test_each_run_that_show_and_doctor_name_has_its_key(log, terminal) -> None:
    parent = await stopped_batch(log, 7)
    keys = {run.id: run.idempotency_key for run in await log.list_runs()}
    held = [run.id for run in await log.list_runs(state="held")]

    def has_keys(*command: str) -> None:
        shown = terminal.inside(*command).out
        named = [run_id for run_id in keys if run_id in shown]
        assert named
        assert all(keys[run_id] in shown for run_id in named), shown

    for command in (
        ["show", parent.id],
        ["show", parent.id, "--tree"],
        ["show", held[0]],
        ["doubts"],
        ["doctor"],
    ):
        has_keys(*command)
    for run_id in held:
        await log.resolve(run_id, "transfer", Applied(None), by="ann")
    async with log.worker(tasks=[batch, child]):
        await parent.result(30)
    has_keys("show", parent.id)
