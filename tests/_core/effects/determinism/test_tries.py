"""Danger: a later call brings another card, and the order is paid twice, or can't be paid at all."""

from __future__ import annotations

import asyncio
import uuid
from contextlib import suppress
from datetime import timedelta
from typing import Any

import pytest
from support.cards import Declined, charging, declines, lending, times_out
from support.on_each_store import log, store
from support.providers import Providers, alert, fail_over, providers, send, send_async, task

from effectlog import (
    Applied,
    Destination,
    EffectConflict,
    EffectLog,
    EffectLogWarning,
    NotApplied,
    NotInDoubt,
    RunFailed,
    RunHeld,
    current_log,
    durable_task,
    effect,
)
from effectlog.store import commands as c

__all__ = ["log", "providers", "store"]

DEDUPLICATES = Destination(name="bank", key_field="Idempotency-Key", retention=timedelta(days=1))


async def record_of(log: EffectLog, pay: Any) -> Any:
    return await (await log.find_run(pay, "order")).record()


async def fails(log: EffectLog, pay: Any, value: Any, error: type[Exception]) -> None:
    with pytest.raises(RunFailed) as caught:
        await log.run(pay, value)
    assert caught.value.type_name.endswith(error.__name__), caught.value


# --- Another card -------------------------------------------------------------------------------------------


async def test_another_card_after_a_decline_gets_its_own_record_and_id(log, providers, recwarn) -> None:
    pay = lending(charging())
    declines("A", "B")
    for card in "AAB":
        with pytest.raises(Declined, match=card):
            await pay(card)
    assert [await pay(card) for card in "CDA"] == ["C"] * 3
    assert providers.requests == {"A": 1, "B": 1, "C": 1}
    effects = (await record_of(log, pay)).effects
    assert [one.key for one in effects] == ["charge", "charge (try 2)", "charge (try 3)"]
    assert len({one.operation_id for one in effects}) == 3
    assert not recwarn.list


@pytest.mark.parametrize(("card", "records"), [("A", 1), ("B", 2)])
async def test_after_an_outage_only_another_card_is_another_operation(log, providers, card, records) -> None:
    pay = lending(charging())
    providers.down("A")
    await fails(log, pay, "A", ConnectionRefusedError)
    assert await pay(card) == card
    assert len((await record_of(log, pay)).effects) == records


async def test_a_doubt_conflicts_with_another_card_even_if_the_body_catches_it(log, providers) -> None:
    charge = charging()

    @lending
    async def pay(card: str) -> str:
        try:
            return await charge(card)
        except TimeoutError:
            raise
        except BaseException:
            return "gave up"

    times_out("A")
    await fails(log, pay, "A", TimeoutError)
    with pytest.raises(EffectConflict, match=r"with another 'card'.*resolve that doubt") as caught:
        await pay("B")
    assert (caught.value.effect_key, caught.value.parameters) == ("charge", ["card"])
    assert await pay("A") == "A"
    assert providers.requests == {"A": 2}


@pytest.mark.filterwarnings("ignore:.*was completed with another 'card'")
@pytest.mark.parametrize(("answer", "paid"), [(Applied("A"), "A"), (NotApplied(), "B")])
async def test_a_person_decides_whether_the_next_card_pays(log, providers, answer, paid) -> None:
    pay = lending(charging(in_doubt="hold"))
    times_out("A")
    for card in "AB":
        with pytest.raises(RunHeld) as held:
            await pay(card)
    await log.resolve(held.value.run_id, "charge", answer, by="Ada")
    assert await pay("B") == paid
    assert providers.requests["B"] == (paid == "B")


async def test_a_late_success_of_the_first_card_outranks_the_decline_of_the_second(log, providers) -> None:
    pay = lending(charging(in_doubt="hold"))
    times_out("A")
    declines("B")
    with pytest.raises(RunHeld) as held:
        await pay("A")
    await log.resolve(held.value.run_id, "charge", NotApplied(), by="Ada")
    await fails(log, pay, "B", Declined)
    late = c.FinishEffect(c.Fence(held.value.run_id, 1), "charge", c.RequestOutcome.COMPLETED, result=b'"A"')
    await log.run_service.engine.commit(late)  # As a suspended process would, once it resumes.
    assert (await pay("A"), providers.requests) == ("A", {"A": 1, "B": 1})


@pytest.mark.parametrize("contract", [None, DEDUPLICATES], ids=["no contract", "deduplicating"])
async def test_a_decline_after_a_lost_answer_stays_in_doubt_and_blocks_other_cards(
    log, providers, contract
) -> None:
    pay = lending(charging(destination=contract, own_key=bool(contract)))
    times_out("A", Declined())
    await fails(log, pay, "A", TimeoutError)
    with pytest.raises(Declined if contract else RunHeld):
        await pay("A")
    with pytest.raises(EffectConflict if contract else RunHeld):
        await pay("B")
    assert (providers.requests, len(await log.list_doubts())) == ({"A": 2}, 1)


@pytest.mark.parametrize("card_in_key", [False, True])
async def test_another_card_conflicts_until_resolved_with_new_operation(log, providers, card_in_key):
    key = "charge:{card}" if card_in_key else "charge"

    @lending
    @effect(key=key, destination=DEDUPLICATES, own_key=True)
    async def pay(card: str) -> str:
        return providers.request(card)

    times_out("A")
    await fails(log, pay, "A", TimeoutError)
    (doubt,) = await log.list_doubts()
    assert "other values" in doubt.choices[-1].means
    await log.resolve(doubt.run_id, doubt.effect.key, NotApplied(), by="Ada")
    with pytest.raises(EffectConflict, match="--not-applied --new-operation"):
        await pay("B")
    await log.resolve(doubt.run_id, doubt.effect.key, NotApplied(new_operation=True), by="Ada")
    assert await pay("B") == "B"
    with pytest.raises(NotInDoubt):
        paid = (await record_of(log, pay)).effects[-1]
        await log.resolve(doubt.run_id, paid.key, NotApplied(new_operation=True), by="Ada")


async def test_a_run_older_than_ignore_refuses_another_card_and_a_worker_finishes_it(log, providers) -> None:
    charge = charging()
    before = task(charge, "caller", key="order")
    providers.down("A")
    await fails(log, before, "A", ConnectionRefusedError)
    pay = lending(charge, aliases=before.spec.name)
    with pytest.raises(EffectConflict, match="older than ignore="):
        await pay("B")
    await (run := await log.find_run(pay, "order")).retry()
    async with log.worker(tasks=[pay]):
        assert await run.result() == "A"
    assert (await pay("B"), providers.applied) == ("A", ["A"])


async def test_two_cards_under_one_key_in_one_attempt_conflict_as_in_any_task(log, providers) -> None:
    charge = charging()

    async def pay(cards: str) -> None:
        for card in cards:
            await charge(card)

    declines("A")
    await fails(log, pays := lending(pay, "cards"), "A", Declined)
    await fails(log, pays, "BC", EffectConflict)
    assert providers.applied == ["B"]


async def test_each_try_needs_its_own_approval(log, providers) -> None:
    pay = lending(charging(approval="Charge {card}?"))
    declines("A")
    for card, key in (("A", "charge"), ("B", "charge (try 2)")):
        with pytest.raises(RunHeld) as held:
            await pay(card)
        assert (held.value.effect_keys, providers.requests[card]) == ([key], 0)
        await log.approve(held.value.run_id, key, by="Ada")
        with suppress(Declined):
            await pay(card)
    assert providers.applied == ["B"]


async def test_an_approval_of_another_card_leads_to_a_new_question_and_no_fallback(log, providers) -> None:
    charge = charging(approval="Charge {card}?")

    @lending
    async def pay(card: str) -> str:
        try:
            return await charge(card)
        except Exception:
            return await send_async("invoice")

    async def approve(card: str) -> None:
        with pytest.raises(RunHeld) as held:
            await pay(card)
        (question,) = await log.list_questions()
        await log.approve(held.value.run_id, "charge", by="Ada", question=question.id)

    await approve("A")
    await fails(log, pay, "B", EffectConflict)
    await approve("B")
    assert (await pay("B"), providers.applied) == ("B", ["B"])


async def test_a_worker_undoes_only_the_try_that_has_paid(log, providers) -> None:
    @effect(key="refund", name=uuid.uuid4().hex)  # That of the other store's case may still be alive.
    async def refund(result: str) -> None:
        providers.request(f"refund {result}")

    charge = charging(undo=refund)

    @lending
    async def pay(card: str) -> None:
        await charge(card)
        raise LookupError

    declines("A")
    await fails(log, pay, "A", Declined)
    await fails(log, pay, "B", LookupError)
    async with log.worker(tasks=[pay]):
        await (await (await log.find_run(pay, "order")).undo(by="Ada")).result()
    await fails(log, pay, "C", LookupError)
    assert providers.applied == ["B", "refund B"]


# --- A completed effect -------------------------------------------------------------------------------------


def charges_and_mails(derived: bool = False) -> Any:
    charge = charging()

    async def pay(card: str = "", form: str = "") -> str:
        paid = await charge(card or form)
        await send_async("mail")
        return paid

    return lending(pay, "form" if derived else "card")


async def test_a_paid_order_is_finished_with_another_token_and_a_warning(log, providers) -> None:
    pay = charges_and_mails()
    providers.down("mail")
    await fails(log, pay, "A", ConnectionRefusedError)
    with pytest.warns(EffectLogWarning, match="completed with another 'card'") as caught:
        assert await pay("B") == "A"
    assert (providers.applied, caught[0].filename) == (["A", "mail"], __file__)


@pytest.mark.parametrize(("name", "error"), [("form", ConnectionRefusedError), ("card", Declined)])
async def test_a_completed_effect_conflicts_on_a_derived_value_or_after_a_decline(
    log, providers, name, error
) -> None:
    pay = charges_and_mails(derived=name == "form")
    providers.errors["mail"] = [error()]
    with pytest.raises(error):
        await pay(**{name: "A"})
    with pytest.raises(EffectConflict):
        await pay(**{name: "B"})
    assert providers.applied == ["A"]


# --- Another way --------------------------------------------------------------------------------------------


@durable_task(key="{name}", retry="caller")
def inner(name: str) -> None:
    send(name)


@durable_task(on="tries.paid")
def subscriber(name: str) -> None: ...


STEPS = {
    "effect": send,
    "call": inner,
    "enqueue": lambda name: current_log().sync.enqueue(inner, name),
    "event": lambda name: current_log().sync.emit("tries.paid", name, idempotency_key=name),
}


def takes_steps(step: Any = send, **options: Any) -> Any:
    """Return a task that takes a step for each letter, and fails at a "!"."""

    def pay(names: str) -> None:
        for name in names:
            if name == "!":
                raise LookupError
            step(name)

    return lending(pay, "names", **options)


@pytest.mark.parametrize("kind", STEPS)
async def test_nothing_new_starts_before_every_earlier_step_is_reached(log, providers, kind) -> None:
    pay = takes_steps(STEPS[kind])
    await fails(log, pay, "AB!", LookupError)
    before = len(await log.list_runs()), [*providers.applied]
    for names in ("C", "BC", "AC"):
        await fails(log, pay, names, EffectConflict)
    assert (len(await log.list_runs()), providers.applied) == before
    await log.run(pay, "BAC")


@pytest.mark.parametrize("first", ["effect", "call"])
@pytest.mark.parametrize("second", ["effect", "call"])
async def test_a_refused_step_is_not_repeated_after_another_has_paid(log, providers, first, second) -> None:
    pay = takes_steps(lambda name: STEPS[first if name == "A" else second](name))
    providers.down("A", "B")
    for names in ("A", "B", "A!"):
        with pytest.raises(RunFailed):
            await log.run(pay, names)
    await fails(log, pay, "B", EffectConflict)
    assert providers.applied == ["A"]


@pytest.mark.filterwarnings("ignore::effectlog.EffectLogWarning")
@pytest.mark.parametrize("applied", [False, True])
async def test_a_refused_step_is_not_repeated_past_an_older_doubt(log, providers, applied) -> None:
    def step(name: str) -> None:
        with suppress(TimeoutError):
            send(name)

    times_out("A")
    providers.down("B")
    await fails(log, pay := takes_steps(step), "AB", ConnectionRefusedError)
    if applied:
        await log.resolve((await record_of(log, pay)).id, "send:A", Applied("A"), by="Ada")
    await fails(log, pay, "B", EffectConflict)


async def test_an_inner_runs_doubt_blocks_other_steps_until_new_operation(log, providers) -> None:
    by_card = lending(charging(destination=DEDUPLICATES, own_key=True))

    @lending
    async def pay(card: str) -> str:
        return await (by_card(card) if card else send_async("wallet"))

    times_out("A")
    await fails(log, pay, "A", RunFailed)
    run_id = (await record_of(log, by_card)).id
    await log.resolve(run_id, "charge", NotApplied(), by="Ada")
    await fails(log, pay, "", EffectConflict)
    await log.resolve(run_id, "charge", NotApplied(new_operation=True), by="Ada")
    assert await pay("") == "wallet"


async def test_a_calling_task_takes_no_fallback_after_a_conflict(log, providers) -> None:
    pay = takes_steps()

    def checkout(card: str) -> None:
        try:
            pay(card)
        except Exception:
            send("wallet")

    await fails(log, pay, "A!", LookupError)
    with pytest.raises(EffectConflict) as caught:
        await asyncio.to_thread(checks_out := lending(checkout), "B")
    await log.run(checks_out, "A")
    assert (providers.applied, caught.value.effect_key) == (["A"], "send:B")


async def test_an_alert_may_have_another_text_in_each_call(log, providers) -> None:
    tell = effect(key="tell", after_doubt=True)(lambda text: providers.request(text))  # noqa: PLW0108
    pay = takes_steps(tell)
    for names in ("A!", "B!", "B!"):
        await fails(log, pay, names, LookupError)
    assert providers.applied == ["A", "B"]


async def test_a_call_that_misses_a_paid_fallback_keeps_the_refusal(log, providers) -> None:
    def pay(cards: str) -> None:
        fail_over(*cards)
        send("mail")

    providers.down("A", "mail")
    pays = lending(pay, "cards")
    for cards in ("AB", "A", "A"):
        await fails(log, pays, cards, ConnectionRefusedError)
    await log.run(pays, "AB")
    assert providers.applied == ["B", "mail"]


async def test_a_fail_over_is_finished_after_an_error_of_the_tasks_own(log, providers) -> None:
    pay = takes_steps(lambda name: fail_over(name, "B"))
    providers.down("A")
    await fails(log, pay, "A!", LookupError)
    await log.run(pay, "A")
    assert providers.applied == ["B"]


async def test_a_later_call_may_skip_a_declared_alert(log, providers, recwarn) -> None:
    @lending
    def pay(card: str) -> None:
        try:
            send(card)
        except Declined:
            alert()
            raise

    declines("A")
    await fails(log, pay, "A", Declined)
    await log.run(pay, "B")
    assert (providers.applied, recwarn.list) == (["alert", "B"], [])


async def test_each_new_divergence_needs_its_own_approval(log, providers) -> None:
    pay = takes_steps(on_divergence="hold")
    await fails(log, pay, "AX!", LookupError)
    with pytest.raises(RunHeld) as held:
        await log.run(pay, "AY!")
    await log.approve(held.value.run_id, "send:Y", by="Ada")
    await fails(log, pay, "AY!", LookupError)
    with pytest.raises(RunHeld):
        await log.run(pay, "YB")
    assert providers.applied == ["A", "X", "Y"]


async def test_a_new_try_waits_for_a_sibling_to_reach_its_record(log, providers: Providers) -> None:
    charge = charging()

    @lending
    async def pay(card: str) -> None:
        paid, _ = await asyncio.gather(charge(card), send_async("stock"), return_exceptions=True)
        if isinstance(paid, BaseException):
            raise paid

    declines("A")
    await fails(log, pay, "A", Declined)
    await pay("B")
    assert providers.applied == ["stock", "B"]
