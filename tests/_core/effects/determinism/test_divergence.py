"""Danger: a later attempt takes another way unnoticed, so that two different operations both happen."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from typing import Any

import pytest
from support.allowed_warnings import allows
from support.on_each_store import log, store
from support.providers import (
    Providers,
    alert,
    answer,
    current,
    providers,
    question_of,
    send,
    send_async,
    task,
)
from support.terminal import Terminal

from effectlog import (
    ConfigurationError,
    EffectLog,
    EffectRejected,
    NotApplied,
    Retry,
    RunFailed,
    RunHeld,
    StoreError,
    current_attempt,
    current_log,
    current_transaction,
    durable_task,
    effect,
    fact,
    signal,
)
from effectlog._core.context import attempt_or_none
from effectlog.destinations import IDEMPOTENT

__all__ = ["log", "providers", "store"]

pytestmark = [pytest.mark.usefixtures("providers"), allows("not-asked")]


def is_first() -> bool:
    return current_attempt().number == 1


def holding(function: Any, *retry: Any) -> Any:
    return task(function, *retry, key="order")


# --- The shapes ---------------------------------------------------------------------------------------------


def refunds(step: Callable[[str], object] = send) -> None:
    if is_first():
        step("old")
        raise LookupError("the order was not saved")
    step("new")


def cleans_up() -> None:
    current.errors.setdefault("new", [ConnectionRefusedError()])
    try:
        send("new")
    finally:
        send("old")


async def races(keep: Callable[[str], str]) -> None:
    async def quote(name: str) -> str:
        if (name == "new") == is_first():
            await asyncio.Event().wait()
        return name

    quotes = [asyncio.create_task(quote(name)) for name in ("old", "new")]
    try:
        await send_async(keep(await next(asyncio.as_completed(quotes))))
    finally:
        for one in quotes:
            one.cancel()
    current.interrupt()


@effect(key="send:{name}")
def refund_by_name(name: str) -> None:
    current.request(name)


def refunds_after_a_loop() -> None:
    def request(name: str) -> None:
        send(name)

    current.errors.setdefault("new", [ConnectionRefusedError()])
    errors = []
    try:
        request("new")
    except ConnectionRefusedError as error:
        errors.append(error)
    if errors:
        refund_by_name("old")
        raise ExceptionGroup("unsent", errors)


def cleans_up_in_a_pool() -> None:
    with ThreadPoolExecutor(2) as pool:
        pool.submit(current_attempt().bind(cleans_up)).result()


async def refunds_on_a_thread() -> None:
    await asyncio.to_thread(refunds)


async def buys_from_the_winner() -> None:
    await races(str)


SHAPES = {
    "race": buys_from_the_winner,
    "refund": lambda: refunds(send),
    "finally": cleans_up,
    "group": refunds_after_a_loop,
    "thread": refunds_on_a_thread,
    "pool": cleans_up_in_a_pool,
}


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> None:
    """Where a step is really missing, concurrent work needs no time to reach it."""
    if "shape" in request.fixturenames:
        monkeypatch.setattr("effectlog._core.effects.determinism.divergence._BEFORE_ASKING", 0.0)
        monkeypatch.setattr("effectlog._core.attempt.concurrent_work.STALLED_AFTER", 0.0)


@pytest.mark.parametrize(("verb", "applied"), [("approve", ["old", "new"]), ("reject", ["old"])])
@pytest.mark.parametrize("shape", SHAPES)
async def test_only_an_approval_sends_the_request(
    log: EffectLog, providers: Providers, shape: str, verb: str, applied: list[str]
) -> None:
    question = await question_of(log, pays := holding(SHAPES[shape]))
    assert (question.effect_key, question.missed) == ("send:new", "effect 'send:old'")
    assert providers.applied == ["old"]
    await answer(log, verb, question)
    if verb == "approve":
        await log.run(pays)
    else:
        error = "ConnectionRefusedError" if shape in ("finally", "pool", "group") else "EffectRejected"
        with pytest.raises(RunFailed, match=error):
            await log.run(pays)
    assert providers.applied == applied


async def test_a_branch_is_held_once_its_sibling_has_ended(
    log: EffectLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def both() -> None:
        async def order() -> None:
            await send_async("old" if is_first() else "new")

        await asyncio.gather(order(), asyncio.sleep(0.1))  # The sibling's work outlasts a pool's delay.
        current.interrupt()

    monkeypatch.setattr("effectlog._core.effects.determinism.divergence._BEFORE_ASKING", 300.0)
    assert ((await question_of(log, task(both))).effect_key, current.applied) == ("send:new", ["old"])


async def test_a_signal_that_has_replaced_the_effect_is_a_step(log: EffectLog, providers: Providers) -> None:
    @signal(key="cash")
    def cash() -> str:
        raise NotImplementedError

    def pay() -> None:
        try:
            send("card")
        except ConnectionRefusedError:
            cash()
            raise

    providers.down("card")
    run = await log.enqueue(pays := holding(pay))
    await run.send("cash", "paid", by="Ada")
    assert (await question_of(log, pays)).missed == "signal 'cash'"


# --- The hold -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("given", "cure"), [("stop", "must be 'hold' or 'fail'"), ("warn", "Remove it")])
def test_an_unknown_option_is_refused(given: str, cure: str) -> None:
    with pytest.raises(ConfigurationError, match=cure):
        task(cleans_up, on_divergence=given)


@pytest.mark.parametrize("shape", SHAPES)
async def test_under_fail_no_person_is_asked_and_nothing_more_is_sent(log: EffectLog, shape: str) -> None:
    with pytest.raises(RunFailed, match=r"EffectConflict|ConnectionRefusedError"):
        await log.run(task(SHAPES[shape], Retry(max_attempts=1000, delay=0), on_divergence="fail"))
    (record,) = await log.list_runs()
    assert (current.applied, len(record.attempts), record.questions) == (["old"], 2, ())


async def test_a_lost_answer_is_resolved_first_and_a_rejection_replays_the_error(
    log: EffectLog, providers: Providers
) -> None:
    wire = effect(key="a", name="divergence.wire", in_doubt="hold")(lambda: providers.request("a"))

    def pay() -> object:
        try:
            return wire()
        except BrokenPipeError as error:
            number = error.errno
        send("b")
        return number

    providers.errors["a"] = [BrokenPipeError(32, "undeclared")]
    with pytest.raises(RunHeld, match="is in doubt") as held:
        await log.run(pays := holding(pay))
    await log.resolve(held.value.run_id, "a", NotApplied(), by="Ada")
    await answer(log, "reject", await question_of(log, pays))
    assert (await log.run(pays), providers.requests) == (32, {"a": 1, "b": 1})


async def test_an_approval_from_before_a_divergence_must_be_given_again(
    log: EffectLog, providers: Providers
) -> None:
    @effect(key="wire", approval="Wire {cents}?", not_applied=ConnectionRefusedError)
    def wire(cents: int) -> None:
        providers.request("wire")

    def pay() -> None:
        try:
            wire(5)
        finally:
            send("release")

    providers.down("wire")
    await answer(log, "approve", first := await question_of(log, pays := holding(pay)))
    await answer(log, "approve", second := await question_of(log, pays))
    assert (first.missed, second.missed) == (None, "effect 'send:release'")
    assert second.text.endswith(first.text)
    await log.run(pays)
    assert providers.applied == ["release", "wire"]


async def test_an_approval_does_not_cover_a_later_fallback(log: EffectLog, providers: Providers) -> None:
    def pay() -> None:
        try:
            send("a")
        except ConnectionRefusedError:
            send("b" if is_first() else "c")
            raise

    providers.down("a", "a")
    await answer(log, "approve", await question_of(log, pays := holding(pay)))
    assert (await question_of(log, pays)).missed == "effect 'send:c'"


@effect(key="refund", approval="Refund?")
async def refund() -> None:
    current.request("refund")


async def refund_or_apologise() -> None:
    try:
        await refund()
    except EffectRejected:
        await send_async("apology")


async def test_the_fallback_of_a_rejected_sibling_is_no_other_way(
    log: EffectLog, providers: Providers, monkeypatch: pytest.MonkeyPatch
) -> None:
    @effect(key="payout", approval="Pay out?")
    async def pay_out() -> None:
        providers.request("payout")

    async def both() -> None:
        await asyncio.gather(pay_out(), refund_or_apologise())

    # A busy machine may take long to replay the sibling.
    monkeypatch.setattr("effectlog._core.effects.determinism.divergence._BEFORE_ASKING", 30.0)
    with pytest.raises(RunHeld) as held:
        await log.run(pays := task(both, key="order"))
    await log.reject(held.value.run_id, "refund", by="Ada")
    await answer(log, "approve", await question_of(log, pays))
    await log.run(pays)
    assert providers.applied == ["apology", "payout"]


async def test_a_task_with_ignore_replays_a_rejection_and_its_fallback(
    log: EffectLog, providers: Providers
) -> None:
    async def close_order(card: str = "visa") -> None:
        await refund_or_apologise()
        await send_async("receipt")

    providers.down("receipt")
    closes = task(close_order, "caller", key="order", ignore=["card"])
    await answer(log, "reject", await question_of(log, closes))
    with pytest.raises(ConnectionRefusedError):
        await closes()
    await closes()
    assert providers.applied == ["apology", "receipt"]


async def test_show_explains_the_question(store: str, log: EffectLog, tmp_path: Any) -> None:
    question = await question_of(log, holding(cleans_up))
    shown = await asyncio.to_thread(Terminal(tmp_path, store).inside, "show", question.run_id)
    text = " ".join(shown.out.split())
    assert "Applied: effect 'send:old'. Would be sent again: effect 'send:new'. Approve: " in text
    assert f"effectlog reject {question.run_id} send:new" in text


# --- Other runs are steps too -------------------------------------------------------------------------------


@durable_task(key="{name}", retry="caller")
@effect(key="send", not_applied=ConnectionRefusedError)
def sender(name: str) -> str:
    return current.request(name)


@durable_task(on="divergence.happened")
def subscriber(name: str) -> str:
    return send(name)


def in_a_transaction(store: str, name: str) -> None:
    if store.startswith("postgres"):
        import psycopg

        db = psycopg.connect(store)
    else:
        (db := sqlite3.connect(store)).execute("BEGIN IMMEDIATE")
    with closing(db):
        current_log().sync.within(db).enqueue(sender, name)
        db.commit()


STARTS = {
    "effect": lambda _, name: send(name),
    "call": lambda _, name: sender(name),
    "once": lambda _, name: subscriber.once(name, name),
    "enqueue": lambda _, name: current_log().sync.enqueue(sender, name),
    "async enqueue": lambda _, name: asyncio.run(current_log().enqueue(sender, name)),
    "many": lambda _, name: current_log().sync.enqueue_many(sender, [(name,)]),
    "emit": lambda _, name: current_log().sync.emit("divergence.happened", name, idempotency_key=name),
    "within": in_a_transaction,
}


@pytest.fixture(params=STARTS)
def start(request: pytest.FixtureRequest, store: str) -> Callable[[str], object]:
    return lambda name: STARTS[request.param](store, name)


async def started(log: EffectLog) -> set[str]:
    return {*current.applied, *(run.idempotency_key for run in await log.list_runs() if run.parent_id)}


@pytest.mark.parametrize("verb", ["approve", "reject"])
async def test_no_handler_swallows_the_hold_of_any_step(log: EffectLog, start: Any, verb: str) -> None:
    def pay() -> str:
        try:
            refunds(start)
        except LookupError:
            raise
        except Exception as error:
            return type(error).__name__
        return "shipped"

    question = await question_of(log, pays := holding(pay))
    assert await started(log) == {"old"}
    await answer(log, verb, question)
    expected = ("shipped", {"old", "new"}) if verb == "approve" else ("EffectRejected", {"old"})
    assert (await log.run(pays), await started(log)) == expected


@pytest.mark.parametrize("by_another", [False, True])
async def test_a_replayed_step_is_not_a_divergence(log: EffectLog, start: Any, by_another: bool) -> None:
    if by_another:
        await log.run(task(lambda: start("a") and None))
    await log.run(holding(lambda: (start("a"), send("b"), current.interrupt(), start("c"), send("d"))[-1]))
    assert await started(log) == {*"abcd"}


async def test_a_run_that_another_caller_has_made_is_a_step_once_it_is_joined(log: EffectLog) -> None:
    await log.run(sender, "old")
    assert "with key 'old'" in (await question_of(log, holding(lambda: refunds(sender)))).missed


async def test_a_rejected_run_stays_rejected_after_another_caller_has_made_it(log: EffectLog) -> None:
    await answer(log, "reject", await question_of(log, pays := holding(lambda: refunds(sender))))
    await log.run(sender, "new")
    with pytest.raises(RunFailed, match="was rejected by Ada"):
        await log.run(pays)


async def test_a_failed_run_is_no_step_but_its_restart_is_checked(
    log: EffectLog, providers: Providers
) -> None:
    def pay() -> None:
        sender("b" if current_attempt().number == 2 else "a")
        providers.interrupt()

    providers.down("a")
    with pytest.raises(RunFailed):
        await log.run(pays := holding(pay, "caller"))
    await answer(log, "reject", await question_of(log, pays))
    with pytest.raises(RunFailed, match="a is down"):
        await log.run(pays)
    assert providers.requests == {"a": 1, "b": 1}


@pytest.mark.parametrize("transactional", [False, True])
async def test_a_run_enqueued_by_a_replayed_effect_is_not_a_missed_step(
    log: EffectLog, providers: Providers, transactional: bool
) -> None:
    @effect(key="book", transactional=transactional)
    def book() -> None:
        own = current_log().sync
        (own.within(current_transaction()) if transactional else own).enqueue(sender, "child")

    assert await log.run(holding(lambda: (book(), providers.interrupt(), send("b"))[-1])) == "b"


@pytest.mark.parametrize(("verb", "applied"), [("approve", ["refund", "ship"]), ("reject", ["refund"])])
async def test_an_inner_task_that_returns_after_diverging_is_held(
    log: EffectLog, providers: Providers, verb: str, applied: list[str]
) -> None:
    inner = holding(lambda: is_first() and (send("refund"), 1 / 0))
    question = await question_of(log, outer := holding(lambda: (inner(), send("ship"))))
    assert (question.missed, providers.applied) == ("effect 'send:refund'", ["refund"])
    await answer(log, verb, question)
    with suppress(RunFailed):
        await log.run(outer)
    assert providers.applied == applied


async def test_an_inner_task_that_returns_after_diverging_is_held_during_a_drain(
    log: EffectLog, providers: Providers
) -> None:
    def pay() -> None:
        if is_first():
            send("refund")
            raise LookupError("the order was not saved")
        if current_attempt().number == 2:
            attempt_or_none().drain()

    inner = holding(pay)
    await question_of(log, holding(lambda: (inner(), send("ship"))))
    assert providers.applied == ["refund"]


async def test_a_dead_letters_handler_is_no_step(log: EffectLog, providers: Providers) -> None:
    handler = task(lambda run_id, error: None)
    pays = task(lambda: send("a"), Retry(max_attempts=1), key="order", on_dead=handler)
    providers.down("a")
    with pytest.raises(RunFailed) as failed:
        await log.run(pays)
    await (await log.get_run(failed.value.run_id)).retry()
    assert await log.run(pays) == "a"


async def test_nothing_is_sent_while_the_earlier_runs_cannot_be_read(
    log: EffectLog, providers: Providers, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def away(*_: object) -> None:
        patch.undo()
        raise StoreError("away", transient=True)

    monkeypatch.setattr("effectlog._core.execution.outcome.GIVE_BACK_DELAY", 0.0)
    with monkeypatch.context() as patch:
        patch.setattr("effectlog._core.effects.determinism.earlier_steps._read_children", away)
        question = await question_of(log, holding(lambda: refunds(sender)))
    record = await (await log.get_run(question.run_id)).record()
    assert [one.outcome for one in record.attempts] == ["error", "released", "held"]


# --- What is no other way -----------------------------------------------------------------------------------


async def test_a_recorded_winner_wins_again(log: EffectLog) -> None:
    async def buy() -> None:
        await races(lambda winner: fact("winner", lambda: winner))

    await log.run(task(buy))
    assert current.applied == ["old"]


async def test_a_branch_waits_for_its_siblings_replay(log: EffectLog) -> None:
    async def both() -> None:
        paid = asyncio.Event()

        async def slow() -> None:
            if is_first():
                await paid.wait()
                current.interrupt()
            await send_async("slow")

        async def quick() -> None:
            await send_async("quick")
            paid.set()

        await asyncio.gather(slow(), quick())

    await log.run(task(both))
    assert current.applied == ["quick", "slow"]


@pytest.mark.parametrize("error", [ConnectionRefusedError, TimeoutError])
async def test_a_loop_that_raises_a_group_sends_its_items_again(
    log: EffectLog, error: type[Exception]
) -> None:
    @effect(key="{name}", not_applied=ConnectionRefusedError)
    async def send_async(name: str) -> None:
        await asyncio.to_thread(current.request, name)  # So the error is thrown into a suspended coroutine.

    async def mail_all() -> None:
        errors = []
        for name in "abcd":
            try:
                await send_async(name + "1")
            except error as caught:
                errors.append(caught)
        if errors:
            raise ExceptionGroup("unsent", errors)

    current.errors |= {"a1": [error(), error()], "c1": [error()]}
    await log.run(task(mail_all))
    assert len(current.applied) == 4


async def test_a_loop_may_skip_the_items_before_its_retried_one(log: EffectLog) -> None:
    current.down("b")
    await log.run(task(lambda: [send(name) for name in "abc" if name not in current.applied]))
    assert current.applied == [*"abc"]


@durable_task(key="page")
@effect(key="page", after_doubt=True)
def page() -> None:
    current.request("alert")


@pytest.mark.parametrize("tell", [alert, page, lambda: current_log().sync.enqueue(page)], ids=range(3))
@pytest.mark.parametrize("step", [send, sender], ids=["effect", "task"])
async def test_a_step_that_failed_before_an_alert_is_retried_without_a_hold(
    log: EffectLog, step: Any, tell: Any
) -> None:
    def pay() -> str:
        try:
            step("a")
        except ConnectionRefusedError:
            tell()
            raise
        return send("receipt")

    current.down("a")
    with pytest.raises(RunFailed):
        await log.run(pays := holding(pay, "caller"))
    assert (await log.run(pays), current.requests["a"]) == ("receipt", 2)


# --- An earlier attempt's doubt -----------------------------------------------------------------------------


@effect(key="send:{name}", destination=IDEMPOTENT.replace(settle=0.2))
async def settling(name: str) -> str:
    return current.request(name)


async def first_is_slow(name: str) -> str:
    return await (settling if name == "a" else send_async)(name)


@durable_task(name="divergence.branch", key="{name}", retry="caller")
async def uneven_branch(name: str) -> str:
    await asyncio.sleep(0.1 if name == "a" else 0)  # Stands for a query, which a sibling's doubt overtakes.
    return await send_async(name)


CONCURRENT_STEPS = pytest.mark.parametrize(
    "step", [send_async, first_is_slow, uneven_branch], ids=["effect", "slow effect", "task"]
)
STRICTNESS = pytest.mark.parametrize("options", [{}, {"ignore": "card"}], ids=["default", "ignore"])


@STRICTNESS
@CONCURRENT_STEPS
async def test_concurrent_resends_that_stay_in_doubt_are_no_other_way(
    log: EffectLog,
    providers: Providers,
    step: Any,
    options: dict[str, str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def mail_all(card: str = "visa") -> None:
        for outcome in await asyncio.gather(*map(step, "abc"), return_exceptions=True):
            if isinstance(outcome, BaseException):
                raise outcome

    # The first call waits for the last to begin, and looks again only when that has failed.
    monkeypatch.setattr("effectlog._core.effects.determinism.divergence._POLL", 0.1)
    providers.errors |= {name: [TimeoutError(), TimeoutError()] for name in "abc"}
    mails = task(mail_all, "caller", key="order", **options)
    for _ in range(2):
        with pytest.raises(RunFailed, match="TimeoutError"):
            await log.run(mails)
    await log.run(mails)
    assert providers.requests == dict.fromkeys("abc", 3)
