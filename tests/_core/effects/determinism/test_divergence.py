"""Danger: a later attempt takes another way unnoticed, so that two different operations both happen."""

from __future__ import annotations

import asyncio
import linecache
import sqlite3
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from typing import Any

import pytest
from support.on_each_store import log, store
from support.providers import Providers, alert, current, fail_over, providers, send, send_async, task
from support.terminal import Terminal

from effectlog import (
    ConfigurationError,
    EffectLog,
    EffectLogWarning,
    EffectRejected,
    NotApplied,
    QuestionRecord,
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

MODES = pytest.mark.parametrize("mode", ["warn", "hold"])


@pytest.fixture(autouse=True)
def alarms(providers: Providers) -> Iterator[list[tuple[str, str, list[str]]]]:
    """Each warning of another way, with its source line and what had been applied by then."""
    found = []

    def show(message: Warning, _: type, file: str, line: int, *__: object) -> None:
        if "takes another way" in str(message):
            found.append((str(message), linecache.getline(file, line).strip(), [*providers.applied]))

    with warnings.catch_warnings():
        warnings.simplefilter("always", EffectLogWarning)
        warnings.showwarning = show
        yield found


def is_first() -> bool:
    return current_attempt().number == 1


def holding(function: Any, *retry: Any) -> Any:
    return task(function, *retry, key="order", on_divergence="hold")


async def question_of(log: EffectLog, pays: Any) -> QuestionRecord:
    with pytest.raises(RunHeld):
        await log.run(pays)
    (question,) = await log.list_questions()
    return question


async def answer(log: EffectLog, verb: str, question: QuestionRecord) -> None:
    await getattr(log, verb)(question.run_id, question.effect_key, by="Ada", question=question.id)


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


def fails_over_and_raises() -> None:
    current.errors.setdefault("new", [ConnectionRefusedError()])
    fail_over("new", "old")
    if is_first():
        raise LookupError("a bug")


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
        request("old")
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
    "fail-over": fails_over_and_raises,
    "thread": refunds_on_a_thread,
    "pool": cleans_up_in_a_pool,
}


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> None:
    """Where a step is really missing, concurrent work needs no time to reach it."""
    if "shape" in request.fixturenames:
        monkeypatch.setattr("effectlog._core.effects.determinism.divergence._BEFORE_ASKING", 0.0)
        monkeypatch.setattr("effectlog._core.effects.determinism.divergence._BEFORE_WARNING", 0.0)
        monkeypatch.setattr("effectlog._core.attempt.concurrent_work.STALLED_AFTER", 0.0)


@pytest.mark.parametrize("shape", SHAPES)
async def test_the_warning_precedes_the_request_and_names_both_effects(
    log: EffectLog, providers: Providers, alarms: list[Any], shape: str
) -> None:
    await log.run(task(SHAPES[shape]))
    ((text, _, applied),) = alarms
    assert (applied, providers.applied) == (["old"], ["old", "new"])
    assert "to effect 'send:new', although an earlier attempt may have applied effect 'send:old'" in text
    assert 'on_divergence="hold"' in text


@pytest.mark.parametrize(("verb", "applied"), [("approve", ["old", "new"]), ("reject", ["old"])])
@pytest.mark.parametrize("shape", SHAPES)
async def test_only_an_approval_sends_the_request(
    log: EffectLog, providers: Providers, alarms: list[Any], shape: str, verb: str, applied: list[str]
) -> None:
    question = await question_of(log, pays := holding(SHAPES[shape]))
    assert (question.effect_key, question.missed) == ("send:new", "effect 'send:old'")
    assert providers.applied == ["old"]
    await answer(log, verb, question)
    if verb == "approve" or shape == "fail-over":
        await log.run(pays)
    else:
        error = "ConnectionRefusedError" if shape in ("finally", "pool", "group") else "EffectRejected"
        with pytest.raises(RunFailed, match=error):
            await log.run(pays)
    assert (providers.applied, alarms) == (applied, [])


async def test_the_first_run_warns_at_the_calls_line_and_later_ones_are_logged(
    log: EffectLog, providers: Providers, alarms: list[Any], caplog: pytest.LogCaptureFixture
) -> None:
    pays = task(lambda: (refunds(), send("receipt"), providers.interrupt(), send("thanks")))
    await log.run(pays)
    await log.run(pays)
    assert [line for _, line, _ in alarms] == ['step("new")']
    assert [one.effect_key for one in caplog.records if "another way" in one.getMessage()] == ["send:new"]


async def test_a_branch_warns_once_its_sibling_has_ended(
    log: EffectLog, alarms: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def both() -> None:
        async def order() -> None:
            await send_async("old" if is_first() else "new")

        await asyncio.gather(order(), asyncio.sleep(0.1))  # The sibling's work outlasts a pool's delay.
        current.interrupt()

    monkeypatch.setattr("effectlog._core.effects.determinism.divergence._BEFORE_WARNING", 30.0)
    await log.run(task(both))
    assert [applied for _, _, applied in alarms] == [["old"]]


async def test_a_siblings_slow_request_does_not_hide_the_divergence_warning(
    log: EffectLog, alarms: list[Any]
) -> None:
    shipped = asyncio.Event()

    @effect(key="slow", after_doubt=True)
    async def slow() -> None:
        await shipped.wait()

    async def ship() -> None:
        await send_async("new")
        shipped.set()

    async def order() -> None:
        if is_first():
            await send_async("old")
            current.interrupt()
        await asyncio.gather(ship(), slow())

    await log.run(task(order))
    assert [applied for _, _, applied in alarms] == [["old"]]


async def test_a_signal_that_has_replaced_the_effect_is_a_step(log: EffectLog, providers: Providers) -> None:
    @signal(key="cash")
    def cash() -> str:
        raise NotImplementedError

    def pay() -> None:
        try:
            send("card")
        except ConnectionRefusedError:
            cash()
        raise LookupError("a bug")

    providers.down("card")
    run = await log.enqueue(pays := holding(pay))
    await run.send("cash", "paid", by="Ada")
    assert (await question_of(log, pays)).missed == "signal 'cash'"


# --- The hold -----------------------------------------------------------------------------------------------


def test_an_unknown_option_is_refused() -> None:
    with pytest.raises(ConfigurationError, match="must be 'warn' or 'hold'"):
        task(cleans_up, on_divergence="stop")


async def test_a_doubt_is_resolved_first_and_a_rejection_replays_the_error(
    log: EffectLog, providers: Providers
) -> None:
    def pay() -> object:
        try:
            return send("a")
        except BrokenPipeError as error:
            send("b")
            providers.interrupt()
            return error.errno

    providers.errors["a"] = [BrokenPipeError(32, "undeclared")]
    with pytest.raises(RunHeld, match="is in doubt") as held:
        await log.run(pays := holding(pay))
    await log.resolve(held.value.run_id, "send:a", NotApplied(), by="Ada")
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
        fail_over("a", "b" if is_first() else "c")
        raise LookupError("a bug")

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


@MODES
async def test_the_fallback_of_a_rejected_sibling_is_no_other_way(
    log: EffectLog, providers: Providers, alarms: list[Any], mode: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    @effect(key="payout", approval="Pay out?")
    async def pay_out() -> None:
        providers.request("payout")

    async def both() -> None:
        await asyncio.gather(pay_out(), refund_or_apologise())

    # A busy machine may take long to replay the sibling.
    monkeypatch.setattr("effectlog._core.effects.determinism.divergence._BEFORE_WARNING", 30.0)
    monkeypatch.setattr("effectlog._core.effects.determinism.divergence._BEFORE_ASKING", 30.0)
    with pytest.raises(RunHeld) as held:
        await log.run(pays := task(both, key="order", on_divergence=mode))
    await log.reject(held.value.run_id, "refund", by="Ada")
    await answer(log, "approve", await question_of(log, pays))
    await log.run(pays)
    assert (providers.applied, alarms) == (["apology", "payout"], [])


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
    assert "has applied effect 'send:old', or may have. This attempt takes another way" in text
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


async def test_each_kind_of_step_warns(log: EffectLog, alarms: list[Any], start: Any) -> None:
    await log.run(task(lambda: refunds(start)))
    ((text, _, _),) = alarms
    assert text.index("new'") < text.index("although") < text.index("old'")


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
    pays = task(lambda: send("a"), Retry(max_attempts=1), key="order", on_divergence="hold", on_dead=handler)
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


@MODES
async def test_a_recorded_winner_wins_again(log: EffectLog, alarms: list[Any], mode: str) -> None:
    async def buy() -> None:
        await races(lambda winner: fact("winner", lambda: winner))

    await log.run(task(buy, on_divergence=mode))
    assert (current.applied, alarms) == (["old"], [])


@MODES
async def test_a_branch_waits_for_its_siblings_replay(log: EffectLog, alarms: list[Any], mode: str) -> None:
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

    await log.run(task(both, on_divergence=mode))
    assert (current.applied, alarms) == (["quick", "slow"], [])


@pytest.mark.parametrize("error", [ConnectionRefusedError, TimeoutError])
@pytest.mark.parametrize(("mode", "steps"), [("hold", "1"), ("warn", "12")])
async def test_a_loop_that_raises_a_group_sends_its_items_again(
    log: EffectLog, alarms: list[Any], mode: str, steps: str, error: type[Exception]
) -> None:
    @effect(key="{name}", not_applied=ConnectionRefusedError)
    async def send_async(name: str) -> None:
        await asyncio.to_thread(current.request, name)  # So the error is thrown into a suspended coroutine.

    async def mail_all() -> None:
        errors = []
        for name in "abcd":
            try:
                await send_async(name + "1")
                if "2" in steps:
                    await send_async(name + "2")
            except error as caught:
                errors.append(caught)
        if errors:
            raise ExceptionGroup("unsent", errors)

    current.errors |= {"a1": [error(), error()], "c1": [error()]}
    await log.run(task(mail_all, on_divergence=mode))
    assert (len(current.applied), alarms) == (4 * len(steps), [])


async def test_a_loop_may_skip_the_items_before_its_retried_one(log: EffectLog, alarms: list[Any]) -> None:
    current.down("b")
    await log.run(task(lambda: [send(name) for name in "abc" if name not in current.applied]))
    assert (current.applied, alarms) == ([*"abc"], [])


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


async def test_a_retried_batch_warns_that_a_failed_inner_run_is_not_restarted(
    log: EffectLog, providers: Providers
) -> None:
    def mail_all() -> None:
        for name in "ab":
            with suppress(ConnectionRefusedError):
                sender(name)
        raise LookupError("1 failed")

    providers.down("a")
    with pytest.raises(RunFailed):
        await log.run(batch := holding(mail_all, "caller"))
    with pytest.warns(EffectLogWarning, match="doesn't restart the failed run"), pytest.raises(RunFailed):
        await log.run(batch)


# --- An earlier attempt's doubt -----------------------------------------------------------------------------


@durable_task(key="{name}", retry="caller")
def two_deep(name: str) -> str:
    return sender(name)


@pytest.mark.parametrize("step", [send, sender, two_deep], ids=["effect", "task", "two tasks"])
async def test_a_fallback_after_an_earlier_attempts_doubt_needs_approval(
    log: EffectLog, providers: Providers, step: Any
) -> None:
    def pay() -> None:
        try:
            step("a")
        except BrokenPipeError:
            step("b")

    providers.errors["a"] = [TimeoutError(), BrokenPipeError()]
    with pytest.raises(RunFailed):
        await log.run(pays := holding(pay, "caller"))
    assert ((await question_of(log, pays)).missed.endswith("a'"), providers.applied) == (True, [])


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
STRICTNESS = pytest.mark.parametrize(
    "options", [{}, {"on_divergence": "hold"}, {"ignore": "card"}], ids=["warn", "hold", "ignore"]
)


@STRICTNESS
@CONCURRENT_STEPS
async def test_concurrent_resends_that_stay_in_doubt_are_no_other_way(
    log: EffectLog,
    providers: Providers,
    alarms: list[Any],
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
    assert (providers.requests, alarms) == (dict.fromkeys("abc", 3), [])


@CONCURRENT_STEPS
@pytest.mark.parametrize("place", ["in its branch", "after the gather"])
async def test_a_fallback_for_one_of_two_concurrent_doubts_needs_approval(
    log: EffectLog, providers: Providers, step: Any, place: str
) -> None:
    async def branch() -> None:
        try:
            await step("a")
        except BrokenPipeError:
            if place == "in its branch":
                await step("c")

    async def pay() -> None:
        error, _ = await asyncio.gather(branch(), step("b"), return_exceptions=True)
        if error is not None:
            raise error
        await step("c")

    providers.errors |= {name: [TimeoutError(), BrokenPipeError()] for name in "ab"}
    with pytest.raises(RunFailed):
        await log.run(pays := holding(pay, "caller"))
    assert "a'" in (await question_of(log, pays)).missed
    assert (providers.requests, providers.applied) == ({"a": 2, "b": 2}, [])
