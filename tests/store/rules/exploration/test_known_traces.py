"""The orders of events in which the explorer found the rules wrong, as they are told now."""

from __future__ import annotations

from store.rules.exploration.ledger import KEY
from store.rules.exploration.owners import Case
from store.rules.exploration.scopes import BESIDE, HOLD, LOOK_UP, LOOKED_UP_BESIDE, RESEND, WAITED_OUT
from store.rules.exploration.world import Game, Scope, World

from effectlog._core.attempt.stop import Held, Parked

CLAIMED = ["p0 claims: attempt 1", "started of attempt 1 lands"]
TAKEN_OVER = ["the lease of attempt 1 ends", "attempt 1 is taken over", "p1 claims: attempt 2"]
BOTH_ACCEPTED = [
    "request 1 leaves attempt 1",
    "the destination accepts request 1",
    "attempt 1 gets its value",
    "request 2 leaves attempt 2",
    "the destination accepts request 2",
    "attempt 2 gets its value",
    "the doubt 'way/harmless/1/charge' of attempt 1 lands and is refused (not owner)",
    "the doubt 'way/harmless/2/charge' of attempt 2 lands and is refused (not owner)",
]


def follow(scope: Scope, story: list[str]) -> tuple[Game, World]:
    """Go through the moves of these names; no promise may be broken on the way."""
    game = Game(scope)
    world = game.begin()
    for text in story:
        moves = {move.text: move for move in game.moves(world)}
        assert text in moves, f"{text!r} can't happen; what can: {list(moves)}"
        assert not moves[text].broken, moves[text].broken
        world = moves[text].after
    return game, world


def test_a_miss_does_not_count_while_a_paused_owners_request_may_arrive() -> None:
    # The paused owner wakes, sends, and its client gives up at once: "unknown" is recorded, and so nobody
    # seems to execute it any more. But it was sent only just now, and may still arrive.
    story = [
        *CLAIMED,
        "attempt 1 gets the answer",
        *TAKEN_OVER,
        "CountLookUp of attempt 2 lands",
        "attempt 2 asks who is dead",
        "the look-up of attempt 2 finds nothing",
        "attempt 2 has waited until what was sent has settled",
        "request 1 leaves attempt 1",
        "attempt 1 gets no answer",
        "unknown of attempt 1 lands",
        "attempt 2 reads the effect anew",
        "CountLookUp of attempt 2 lands",
        "the look-up of attempt 2 finds nothing",
    ]
    game, world = follow(Scope(LOOK_UP, 2, 2, left=(0, 0, 0, 0, 0)), story)
    waiting = game.owner_states[world.actors[1].owner]
    assert waiting.waits_for == "sleep", "the miss was taken for a proof"


def test_a_miss_does_not_count_if_a_paused_owner_sent_for_a_parked_run() -> None:
    # As above, but the wait for what was sent is one between two attempts: what the first of them recorded,
    # that all had been sent by then, is no longer true.
    story = [
        *CLAIMED,
        "attempt 1 gets the answer",
        *TAKEN_OVER,
        "CountLookUp of attempt 2 lands",
        "attempt 2 asks who is dead",
        "the look-up of attempt 2 finds nothing",
        "the doubt 'sent:1.1.0.1:charge' of attempt 2 lands",
        "the doubt 'asked:1.1.0:charge' of attempt 2 lands",
        "the end (waited, waiting) of attempt 2 lands: the run is waiting",
        "time passes",
        "request 1 leaves attempt 1",
        "attempt 1 gets no answer",
        "unknown of attempt 1 lands",
        "p2 claims: attempt 3",
        "CountLookUp of attempt 3 lands",
        "the look-up of attempt 3 finds nothing",
    ]
    game, world = follow(Scope(WAITED_OUT, 3, 1, left=(0, 0, 0, 0, 0)), story)
    waiting = game.owner_states[world.actors[2].owner]
    assert isinstance(waiting.stop, Parked), "the miss was taken for a proof"


def test_an_earlier_late_result_is_kept_as_evidence_when_another_arrives() -> None:
    story = [
        *CLAIMED,
        "attempt 1 gets the answer",
        *TAKEN_OVER,
        "started of attempt 2 lands",
        "attempt 2 gets the answer",
        "the lease of attempt 2 ends",
        *BOTH_ACCEPTED,
        "a person decides without looking: applied",
        "completed of attempt 1 lands as evidence",
        "completed of attempt 2 lands as evidence",
    ]
    game, world = follow(Scope(RESEND, 2, 2, left=(1, 0, 0, 0, 0)), story)
    effect = game.ledger.rows.things[world.rows].effect(KEY)
    assert effect.late_result == b'"v1"'
    assert effect.evidence == '1 earlier request(s) had no outcome\nlate outcome of attempt 1: "v0"'


def test_a_lost_answer_to_a_started_record_causes_no_doubt() -> None:
    # The record landed, its answer was lost, and it was sent again: nothing was called, so there is nothing
    # to hold.
    again = "started of attempt 1 lands, its answer is lost, and it is sent again"
    story = [
        "p0 claims: attempt 1",
        again,
        "started of attempt 1 lands and is refused (changed)",
        "attempt 1 gets the answer",
        "not_made of attempt 1 lands",
        "started of attempt 1 lands",
        "attempt 1 gets the answer",
        "request 2 leaves attempt 1",
    ]
    for case in (HOLD, LOOK_UP, Case("resend")):
        game, world = follow(Scope(case, 2, 2, left=(0, 0, 1, 0, 0)), story)
        effect = game.ledger.rows.things[world.rows].effect(KEY)
        assert effect.requests == effect.open_requests == 1


def test_a_cancellation_while_a_question_is_being_stored_holds_the_run() -> None:
    # A time limit of the body is over while the question is on its way to the store, where an earlier attempt
    # has asked it already: an "except TimeoutError" would pay, and so would the answer.
    story = [
        "p0 claims: attempt 1",
        "Ask of attempt 1 lands",
        *TAKEN_OVER,
        "the caller in attempt 2 is cancelled",
        "Ask of attempt 2 lands",
    ]
    game, world = follow(Scope(BESIDE, 2, 1, left=(0, 0, 0, 1, 0), answers=1), story)
    assert isinstance(game.owner_states[world.actors[1].owner].stop, Held)


def test_a_cancellation_between_two_look_ups_holds_the_run() -> None:
    # The pause before the next look-up is over, and the effect is read anew: no moment to leave either.
    story = [
        *CLAIMED,
        *TAKEN_OVER,
        "CountLookUp of attempt 2 lands",
        "attempt 2 asks who is dead",
        "the look-up of attempt 2 finds nothing",
        "attempt 2 has waited until what was sent has settled",
        "the caller in attempt 2 is cancelled",
        "attempt 2 reads the effect anew",
        "CountLookUp of attempt 2 lands",  # A cancellation waits for the look-up that is due.
        "attempt 2 asks who is dead",
        "the look-up of attempt 2 finds nothing",
    ]
    game, world = follow(Scope(LOOKED_UP_BESIDE, 2, 1, left=(0, 0, 0, 1, 0)), story)
    assert isinstance(game.owner_states[world.actors[1].owner].stop, Held)  # The first owner may be alive.


def test_an_error_beside_an_approved_call_ends_the_attempt_as_an_error() -> None:
    # Each attempt ended as held over a question that had its answer, so the next began at once, and no error
    # was ever counted.
    story = [
        "p0 claims: attempt 1",
        "Ask of attempt 1 lands",
        "a person approves 1",
        *TAKEN_OVER,
        "the caller in attempt 2 is cancelled",
        "Ask of attempt 2 lands",
        "not_made of attempt 2 lands and is refused (not found)",
        "the end (error, pending) of attempt 2 lands: the run is pending",
    ]
    follow(Scope(BESIDE, 2, 1, left=(0, 0, 0, 1, 0), answers=1), story)


def test_a_body_gets_the_late_result_that_the_store_has_kept() -> None:
    # Attempt 3 takes back its request, and foresees that the late result of attempt 1 completes the effect.
    # That of attempt 2 reaches the store first.
    story = [
        *CLAIMED,
        "attempt 1 gets the answer",
        *TAKEN_OVER,
        "started of attempt 2 lands",
        "attempt 2 gets the answer",
        "the lease of attempt 2 ends",
        "attempt 2 is taken over",
        "p2 claims: attempt 3",
        "started of attempt 3 lands, its answer is lost, and it is sent again",
        *BOTH_ACCEPTED,
        "completed of attempt 1 lands as evidence",
        "started of attempt 3 lands and is refused (changed)",
        "attempt 3 gets the answer",
        "completed of attempt 2 lands as evidence",
        "not_made of attempt 3 lands",
    ]
    game, world = follow(Scope(RESEND, 3, 3, owners=3, left=(0, 0, 1, 0, 0)), story)
    stored = game.ledger.rows.things[world.rows].effect(KEY).result
    assert game.owner_states[world.actors[2].owner].result == stored == b'"v1"'
