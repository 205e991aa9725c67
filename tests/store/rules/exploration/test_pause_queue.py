"""No order of pauses, resumes, outages and probes lets a request out early or leaves a run parked."""

from __future__ import annotations

import pytest
from store.rules.exploration.mutants import mutants_of, name_of
from store.rules.exploration.pause_queue import BANK, Queue, search
from store.rules.exploration.scopes import STOPPED
from store.rules.exploration.search import Search

from effectlog._core.effects.limits.outages import _note
from effectlog.store import commands as c
from effectlog.store.rules import rate_limits as rules

pytestmark = pytest.mark.slow


def in_the_queue() -> str:
    return search(3)[1]


def beside_a_look_up() -> str:
    return search(3, looks_up=True)[1]


def in_a_call() -> str:
    return Search(STOPPED).run().broken


PLANTED = [
    (rules.forget, "drop operand 2", in_the_queue, "a request starts during an operator's pause"),
    (rules.count, "skip if 3", in_the_queue, "a probe starts before its pause is over"),
    (rules.count, "drop operand 12", beside_a_look_up, "a request waits for nothing"),
    (rules.slow_down, "drop assignment 1", in_the_queue, "a requested pause is shortened"),
    (rules.note_outage, "drop operand 2", in_the_queue, "a request waits for nothing"),
    (rules.is_down, "drop operand 2", in_the_queue, "a sender is told wrongly whether it probes"),
    (rules._current, "skip if 4", in_the_queue, "the listed pause would end"),
    (rules.dealt_at, "drop not", in_the_queue, "a run stays parked after the pause"),
    (rules.keep_slot, "skip if 2", in_the_queue, "a run stays parked after the pause"),
    (rules.keep_slot, "skip if 1", in_a_call, "a run parks for a pause that has ended"),
    (rules._current, "skip if 4", in_a_call, "starts while its destination is paused"),
    (rules.count, "skip if 3", in_a_call, "a probe starts without the next pause"),
    (_note, "drop operand 1", in_a_call, "an outage goes on after its probe was answered"),
]


def test_no_order_of_four_events_breaks_a_promise() -> None:
    states, broken = search(4)
    assert not broken, broken
    print(f"{states:,} states")


def test_no_order_of_three_events_breaks_a_promise_beside_a_look_up() -> None:
    assert not beside_a_look_up()


@pytest.mark.parametrize(("function", "operator", "explore", "promise"), PLANTED, ids=range(len(PLANTED)))
def test_a_planted_fault_breaks_its_promise(function, operator, explore, promise) -> None:
    (mutant,) = mutants_of(function, {f"{name_of(function)}: {operator}"})
    with mutant.planted():
        assert promise in explore(), mutant.change


def test_a_clock_that_is_set_back_does_not_delay_the_probe() -> None:
    queue = Queue(0).after(c.NoteOutage(BANK, down=True))
    turn = rules.count(queue.at(queue.now - 900).loaded(), c.Limit(BANK), urgent=False)
    assert turn.delay == rules.FIRST_PROBE


def test_waiting_look_ups_do_not_delay_the_probe() -> None:
    look_ups = [c.CountLookUp(c.Limit(BANK), spares_probe=True)] * 300
    queue = Queue(0).after(c.NoteOutage(BANK, down=True), *look_ups)
    assert rules.count(queue.loaded(), c.Limit(BANK), urgent=False).delay == rules.FIRST_PROBE
