"""Danger: a changed effect key pays twice, or a call takes another call's record and a payment is dropped."""

from __future__ import annotations

import asyncio
import gc
import itertools
import subprocess
import sys
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from typing import Any

import pytest
from support.on_each_store import asked, log, reached, store
from support.polling import eventually
from support.providers import answer, question_of

from effectlog import EffectLog, RunFailed, RunHeld
from effectlog._core.decorators.registry import _tasks

__all__ = ["log", "store"]

HEAD = """
import asyncio, dataclasses, enum, typing
import pydantic
from effectlog import Retry, codec, current_attempt, durable_task, effect, operation_id
from effectlog._core.decorators.watcher import current_watcher
from effectlog.agents.agent_run import ToolCall

def stop():
    if FIRST:
        raise RuntimeError("the first release gets no further")

task = durable_task(name=__name__, retry=Retry(max_attempts=1))
"""
CHANGED = "An effect's key has changed"
_numbers = itertools.count()


class Shop:
    """A module that is deployed twice. ``KEY`` in its source stands for the effect's key."""

    def __init__(self, folder: Path) -> None:
        self.name = f"rekeyed_{next(_numbers)}"
        self.file = folder / f"{self.name}.py"
        self.sent: list[Any] = []
        self.warnings: list[warnings.WarningMessage] = []

    def deploy(self, source: str, key: str, *, first: bool) -> Any:
        self.forget()
        module = sys.modules[self.name] = module_from_spec(spec_from_file_location(self.name, self.file))
        vars(module).update(sent=self.sent, FIRST=first)
        self.file.write_text(HEAD + source.replace("KEY", key))
        exec(compile(self.file.read_text(), self.file, "exec"), vars(module))
        return module.job

    def forget(self) -> None:
        _tasks.specs.pop(self.name, None)
        _tasks._known.pop(self.name, None)
        if sys.modules.pop(self.name, None):
            gc.collect()

    @contextmanager
    def watching(self) -> Iterator[None]:
        with warnings.catch_warnings(record=True) as self.warnings:
            warnings.simplefilter("always")
            yield

    async def fail(self, log: EffectLog, source: str, key: str) -> Any:
        job = self.deploy(source, key, first=True).with_options(idempotency_key="one")
        with pytest.raises(RunFailed):
            await log.run(job)
        return await log.find_run(self.name, "one")

    async def resume(self, log: EffectLog, source: str, key: str, *, approves: bool = False) -> Any:
        """With ``approves``, a person must first let the new release skip a recorded effect."""
        job = self.deploy(source, key, first=False).with_options(idempotency_key="one")
        await (await log.find_run(self.name, "one")).retry()
        if not approves:
            return await log.run(job)
        sent, question = [*self.sent], await question_of(log, job)
        assert self.sent == sent
        await answer(log, "approve", question)
        return await log.run(job)

    async def rekey(
        self, log: EffectLog, source: str, old: str, new: str, after: str | None = None, **how: bool
    ) -> Any:
        with self.watching():
            await self.fail(log, source, old)
            return await self.resume(log, after or source, new, **how)


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    made = Shop(tmp_path)
    yield made
    made.forget()


@pytest.fixture
async def one_log(tmp_path: Path) -> Any:
    async with EffectLog(tmp_path / "runs.db") as opened:
        yield opened


def program(body: str, parameters: str = "n", options: str = "", before: str = "", kind: str = "def") -> str:
    first = parameters.partition(",")[0]
    return (
        f"{before}\n@effect(key=KEY, {options})\n{kind} pay({parameters}):\n    sent.append({first})\n"
        f"    return len(sent)\n\n@task\nasync def job():\n    {body}\n"
    )


# --- Real crashes -------------------------------------------------------------------------------------------

KILLED = """
import os, signal, sys
from effectlog import EffectLog, current_attempt, current_log, durable_task, effect, operation_id

store, key, dies = sys.argv[1:]

@effect(key=key)
def charge(order, cents=500):
    print("charged", operation_id(), flush=True)
    if dies == "in the request":
        os.kill(os.getpid(), signal.SIGKILL)
    return "ch_1"

@effect(key="ship")
def ship():
    if dies == "afterwards":
        os.kill(os.getpid(), signal.SIGKILL)

@durable_task
def sell(order):
    found = charge(order)
    ship()
    return found

with EffectLog(store, lease=1.0) as log:
    print(log.sync.run(sell.with_options(idempotency_key="A"), "A"))
"""


@pytest.mark.slow
@pytest.mark.parametrize(("dies", "requests"), [("afterwards", 1), ("in the request", 2)])
def test_a_killed_run_keeps_its_operation_under_a_new_key(
    tmp_path: Path, store: str, dies: str, requests: int
) -> None:
    (tmp_path / "killed.py").write_text(KILLED)
    first, second = (
        subprocess.run(
            [sys.executable, "killed.py", store, *given],
            cwd=tmp_path,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        for given in (("charge:{order}", dies), ("pay:{order}:{cents}", "never"))
    )
    *charges, result = (first.stdout + second.stdout).splitlines()
    assert (first.returncode, result) == (-9, "ch_1"), second.stderr
    assert (len(charges), len(set(charges))) == (requests, 1)


# --- Records that are found ---------------------------------------------------------------------------------

LOOP = program("done = [pay(n) for n in (1, 2)]; stop(); return [*done, pay(3)]")


async def test_a_loop_replays_each_call_and_sends_the_rest(log: EffectLog, shop: Shop) -> None:
    assert await shop.rekey(log, LOOP, "'old:{n}'", "'new:{n}'") == [1, 2, 3]
    assert (shop.sent, shop.warnings) == ([1, 2, 3], [])
    record = await (await log.find_run(shop.name, "one")).record()
    assert sorted(effect.key for effect in record.effects) == ["new:3", "old:1", "old:2"]


@pytest.mark.parametrize(
    ("kind", "call"),
    [("async def", "pay(n)"), ("def", "asyncio.to_thread(pay, n)")],
    ids=["tasks", "threads"],
)
async def test_concurrent_and_repeated_calls_share_their_records(
    one_log: EffectLog, shop: Shop, kind: str, call: str
) -> None:
    body = f"await asyncio.gather(*[{call} for n in [*range(10), *range(10 if FIRST else 12)]]); stop()"
    await shop.rekey(one_log, program(body, kind=kind), "'old:{n}'", "'new:{n}'")
    assert sorted(shop.sent) == list(range(12))


async def test_a_retry_after_a_conflict_sends_only_the_second_call(log: EffectLog, shop: Shop) -> None:
    assert await shop.rekey(log, program("return pay(1), pay(2)"), "'pay'", "'pay:{n}'") == (1, 2)
    assert shop.sent == [1, 2]


async def test_a_new_parameter_counts_as_its_default(one_log: EffectLog, shop: Shop) -> None:
    before, after = program("pay(1); pay(1); stop()"), program("return pay(1, 2), pay(1)", "n, part=1")
    assert await shop.rekey(one_log, before, "'pay:{n}'", "'pay:{n}:{part}'", after, approves=True) == (2, 1)


async def test_a_changed_default_is_another_call(one_log: EffectLog, shop: Shop) -> None:
    before, after = (program("pay(1); stop()", f"n, cents={cents}") for cents in (5, 6))
    await shop.rekey(one_log, before, "'old:{n}'", "'new:{n}'", after, approves=True)
    assert shop.sent == [1, 1]


async def test_a_default_without_a_fingerprint_is_no_obstacle(one_log: EffectLog, shop: Shop) -> None:
    await shop.rekey(one_log, program("pay(1, 2); stop()", "n, m=object()"), "'old:{n}'", "'new:{n}'")
    assert shop.sent == [1]


@pytest.mark.parametrize(
    ("old", "new", "calls"),
    [
        ("'{n}:{m}'", "'{m}:{n}'", "pay(1, 2); pay(2, 1)"),
        ("'{n}'", "'{m}'", "pay(1, 2); pay(3, 1)"),
        ("'old:{n}:{m}'", "'new:{n}'", "pay(1, 2); stop(); pay(1, 3)"),
    ],
    ids=["swapped", "overlapping", "too coarse"],
)
async def test_keys_that_collide_raise_and_send_nothing(
    one_log: EffectLog, shop: Shop, old: str, new: str, calls: str
) -> None:
    with pytest.raises(RunFailed, match="EffectConflict"):
        await shop.rekey(one_log, program(f"{calls}; stop()", "n, m"), old, new)
    assert len(shop.sent) == calls.partition("stop")[0].count("pay")


async def test_a_conflict_advises_another_key_first_which_finishes_the_run(
    one_log: EffectLog, shop: Shop
) -> None:
    source = program("pay(1); pay(2)")
    with shop.watching():
        run = await shop.fail(one_log, source, "'pay'")
        to_key, _, to_ignore = (await run.record()).error.message.partition("Only if both calls are one")
        assert "add the differing values to its key" in to_key
        assert "ignore=. After a success, the second call then sends nothing" in to_ignore
        assert len(shop.sent) == 1
        await shop.resume(one_log, source, "'pay:{n}'")
    assert len(shop.sent) == 2


async def test_the_old_key_is_what_an_agent_watches(one_log: EffectLog, shop: Shop) -> None:
    source = program(
        "current_watcher.set(it := ToolCall(None, '', '', '')); pay(1); stop(); return it.called"
    )
    assert await shop.rekey(one_log, source, "'old:{n}'", "'new:{n}'") == {"old:1"}


ORDER = """
class Kind(enum.Enum):
    CARD = "card"

class Line(typing.NamedTuple):
    sku: str

class Customer(pydantic.BaseModel):
    id: int

@dataclasses.dataclass
class Order:
    id: int = 7
    kind: Kind = Kind.CARD
    lines: tuple = (Line("a"),)
    customer: Customer = dataclasses.field(default_factory=lambda: Customer(id=1))

    @property
    def instalment(self):
        return 1 if FIRST else 2

    def __str__(self):
        return str(self.instalment)

def row():
    found = Order()
    found._sa_instance_state = object()
    return found
"""


async def test_a_template_may_read_stored_fields(one_log: EffectLog, shop: Shop) -> None:
    key = "'{n.id:03}:{n.kind.value}:{n.lines[0].sku}:{n.customer.id}'"
    await shop.rekey(one_log, program("pay(Order()); stop()", before=ORDER), "'old'", key)
    assert len(shop.sent) == 1


async def test_an_approved_call_is_neither_asked_about_nor_sent_again(log: EffectLog, shop: Shop) -> None:
    source = program("pay(1); stop()", options="approval='Pay {n}?'")
    run = await log.enqueue(shop.deploy(source, "'old:{n}'", first=True).with_options(idempotency_key="one"))
    async with log.worker():
        await asked(run)
        await log.approve(run.id, "old:1", by="ann")
        await reached(run, "failed")
    await shop.resume(log, source, "'new:{n}'")
    assert (shop.sent, len((await run.record()).questions)) == ([1], 1)


async def test_a_doubt_keeps_its_policy(one_log: EffectLog, shop: Shop) -> None:
    source = program("pay(1)", options="in_doubt='hold'").replace("return len(sent)", "raise TimeoutError")
    run = await one_log.enqueue(shop.deploy(source, "'old:{n}'", first=True))
    async with one_log.worker():
        await reached(run, "held", "failed")
    await run.cancel()
    shop.deploy(source, "'new:{n}'", first=False)
    await run.retry()
    async with one_log.worker():
        record = await reached(run, "held", "failed")
    assert (record.state, shop.sent) == ("held", [1])


async def test_an_undo_finds_the_refund_that_the_body_made_under_the_old_key(
    log: EffectLog, shop: Shop
) -> None:
    refund = "@effect(key=KEY)\ndef refund(n):\n    sent.append(-n)\n"
    source = program("pay(1); pay(2); refund(1); stop()", options="undo=refund").replace("KEY", "'pay:{n}'")
    run = await shop.fail(log, refund + source, "'old:{n}'")
    shop.deploy(refund + source, "'new:{n}'", first=False)
    async with log.worker():
        await (await run.undo(by="ann")).result(30)
    assert shop.sent == [1, 2, -1, -2]


async def test_records_are_found_after_a_secret_is_rotated(store: str, shop: Shop) -> None:
    async with EffectLog(store, fingerprint_secret="old") as log:
        await shop.fail(log, LOOP, "'old:{n}'")
    async with EffectLog(store, fingerprint_secret=("new", "old")) as log:
        assert await shop.resume(log, LOOP, "'new:{n}'") == [1, 2, 3]


async def test_a_worker_without_the_secret_releases_the_run(store: str, shop: Shop) -> None:
    async with EffectLog(store, fingerprint_secret="old") as log:
        run_id = (await shop.fail(log, LOOP, "'old:{n}'")).id
    shop.deploy(LOOP, "'new:{n}'", first=False)
    async with EffectLog(store) as log, log.worker(), asyncio.timeout(30):
        run = await log.get_run(run_id)
        await run.retry()
        record = await eventually(run.record, lambda record: any(one.outcome for one in record.attempts[1:]))
        outcomes = [one.outcome for one in record.attempts[1:] if one.outcome]
    assert (outcomes[0], shop.sent) == ("released", [1, 2])


# --- Records that must not be found -------------------------------------------------------------------------
# The code is unchanged. Its second attempt makes only a second call, whose fingerprints equal the first's.

TWICE = "pay(Order()); stop()"
NUMBER = "1 if FIRST else 2"
APART = {
    "its key is a function": (program(TWICE, before=ORDER), "lambda n: str(n.instalment)"),
    "{n.instalment} in its key": (program(TWICE, before=ORDER), "'{n.instalment}'"),
    "{n} in its key": (program(TWICE, before=ORDER), "'{n}'"),
    "it has ignore=": (program(f"pay(1, {NUMBER}); stop()", "n, m", "ignore='m'"), "'{m}'"),
    "holds a database row": (program("pay([{'a': row()}]); stop()", before=ORDER), f"str({NUMBER})"),
    "a registered class": (program(TWICE, before=f"{ORDER}codec.register(Order)"), f"str({NUMBER})"),
    "another effect has its name": (
        (
            "def pay(n): sent.append(n)\none, two = (effect(key=key)(pay) for key in ('a:{n}', 'b:{n}'))\n"
            "@task\nasync def job(): (one if FIRST else two)(1); stop()"
        ),
        "",
    ),
    "declared while a task was running": (
        f"def pay(n): sent.append(n)\n@task\nasync def job(): effect(key=str({NUMBER}))(pay)(1); stop()",
        "",
    ),
    "isn't a module-level function": (
        (
            "class Account:\n    @effect(key='{self.id}')\n    def pay(self, n): sent.append(n)\n"
            f"@task\nasync def job(): one = Account(); one.id = {NUMBER}; one.pay(1); stop()"
        ),
        "",
    ),
}


@pytest.mark.parametrize("reason", APART)
async def test_equal_fingerprints_that_prove_nothing_drop_no_payment(
    one_log: EffectLog, shop: Shop, reason: str
) -> None:
    source, key = APART[reason]
    await shop.rekey(one_log, source, key, key, approves=True)
    assert len(shop.sent) == 2
    (question,) = (await (await one_log.find_run(shop.name, "one")).record()).questions
    assert (CHANGED in question.text) is key.startswith("str(")  # Only those declarations differ.


async def test_instalments_that_replay_in_order_cause_no_warning(one_log: EffectLog, shop: Shop) -> None:
    body = "await asyncio.gather(*[pay(1, m) for m in range(2 if FIRST else 4)]); stop()"
    await shop.rekey(one_log, program(body, "n, m", "ignore='m'", kind="async def"), "'{m}'", "'{m}'")
    assert (len(shop.sent), shop.warnings) == (4, [])


async def test_a_new_key_gets_past_a_final_error(one_log: EffectLog, shop: Shop) -> None:
    source = program("pay(1)", options="final=RuntimeError").replace("return len(sent)", "stop()")
    await shop.rekey(one_log, source, "'old:{n}'", "'new:{n}'")
    assert shop.sent == [1, 1]


# --- Records about which a person decides -------------------------------------------------------------------

SEVERAL = "done = [pay(n) for n in (1, 2)]; stop(); return [*done, pay(3)]"
UNPROVEN = {
    "ignore=": program(SEVERAL, "n, client=None", "ignore='client'"),
    "a copy is allowed": program(SEVERAL, "n, client=None", "ignore='client', in_doubt='resend'"),
    "an approval": program(
        SEVERAL, "n, m=None", "ignore='m', approval='Pay {n}?', approval_if=lambda **_: False"
    ),
    "a method": (
        "class Till:\n    @effect(key=KEY)\n    def pay(self, n): sent.append(n); return len(sent)\n"
        f"pay = Till().pay\n@task\nasync def job(): {SEVERAL}"
    ),
    "side by side": program(
        "done = await asyncio.gather(pay(1), pay(2)); stop(); return [*sorted(done), await pay(3)]",
        "n, client=None",
        "ignore='client'",
        kind="async def",
    ),
}


async def answering(log: EffectLog, shop: Shop, source: str, verb: str) -> tuple[Any, list[str]]:
    """Resume the run under a new key. Return its result, and the questions that got this answer."""
    run, asked = await shop.fail(log, source, "'old:{n}'"), []
    job = shop.deploy(source, "'new:{n}'", first=False).with_options(idempotency_key="one")
    await run.retry()
    while len(asked) < 5:
        with suppress(RunHeld):
            return await log.run(job), asked
        for question in await log.list_questions():
            asked.append(question.text)
            await answer(log, verb, question)
    raise AssertionError(asked)


@pytest.mark.parametrize("case", UNPROVEN)
async def test_a_rejected_request_gets_the_record_under_the_old_key(
    log: EffectLog, shop: Shop, case: str
) -> None:
    result, asked = await answering(log, shop, UNPROVEN[case], "reject")
    assert (result, sorted(shop.sent)) == ([1, 2, 3], [1, 2, 3])
    assert [
        f"{CHANGED}: this run has recorded the same arguments as effect 'old:" in one for one in asked
    ] == [True] * 2


async def test_a_new_sibling_of_such_a_call_asks_nothing(one_log: EffectLog, shop: Shop) -> None:
    body = "await asyncio.gather(*map(pay, [1] if FIRST else [1, 2])); stop()"
    _, asked = await answering(
        one_log, shop, program(body, "n, m=None", "ignore='m'", kind="async def"), "reject"
    )
    assert (shop.sent, [CHANGED in one for one in asked]) == ([1, 2], [True])


async def test_an_approved_request_is_sent_as_another_operation(one_log: EffectLog, shop: Shop) -> None:
    result, _ = await answering(one_log, shop, UNPROVEN["ignore="], "approve")
    assert (result, shop.sent) == ([3, 4, 5], [1, 2, 1, 2, 3])


async def test_a_rejection_during_the_attempt_gets_the_record_too(one_log: EffectLog, shop: Shop) -> None:
    body = "both = await asyncio.gather(pay(1), beside()); stop(); return both[0]"
    beside = "async def beside():\n    while not FIRST and 'answered' not in sent: await asyncio.sleep(0.01)"
    source = program(body, "n, client=None", "ignore='client'", beside, "async def")
    run = await shop.fail(one_log, source, "'old:{n}'")
    shop.deploy(source, "'new:{n}'", first=False)
    await run.retry()
    async with one_log.worker():
        await answer(one_log, "reject", *await eventually(one_log.list_questions))
        await eventually(run.record, lambda record: len(record.attempts) > 2)
        shop.sent.append("answered")
        await reached(run, "succeeded")
    assert ((await run.record()).result, shop.sent) == (1, [1, "answered"])


async def test_a_task_that_asks_no_person_fails_until_the_key_is_restored(
    one_log: EffectLog, shop: Shop
) -> None:
    source = (
        "task = durable_task(name=__name__, retry=Retry(max_attempts=1), on_divergence='fail')"
        + UNPROVEN["ignore="]
    )
    with pytest.raises(RunFailed, match=r"under the key 'old:1'\. Restore the effect's key"):
        await shop.rekey(one_log, source, "'old:{n}'", "'new:{n}'")
    assert (await shop.resume(one_log, source, "'old:{n}'"), shop.sent) == ([1, 2, 3], [1, 2, 3])


async def test_the_advice_after_a_conflict_sends_each_call_once(one_log: EffectLog, shop: Shop) -> None:
    source = program("return pay(1), pay(2)", "n, client=None", "ignore='client'")
    run = await shop.fail(one_log, source, "'pay'")
    assert "reject a retry's question about that changed key" in (await run.record()).error.message
    job = shop.deploy(source, "'pay:{n}'", first=False).with_options(idempotency_key="one")
    await run.retry()
    await answer(one_log, "reject", await question_of(one_log, job))
    assert (await one_log.run(job), shop.sent) == ((1, 2), [1, 2])


async def test_an_undo_leaves_a_refund_under_an_unproven_key_to_a_person(
    one_log: EffectLog, shop: Shop
) -> None:
    refund = "@effect(key=KEY, ignore='client')\ndef refund(n, client=None):\n    sent.append(-n)\n"
    source = refund + program("pay(1); refund(1); stop()", options="undo=refund").replace("KEY", "'pay:{n}'")
    run = await shop.fail(one_log, source, "'old:{n}'")
    shop.deploy(source, "'new:{n}'", first=False)
    async with one_log.worker():
        undo = await run.undo(by="ann")
        assert (await reached(undo, "held", "succeeded")).state == "held"
    assert shop.sent == [1, -1]
