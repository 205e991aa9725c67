"""How far the explorer goes: the scopes of every run of the suite, the large ones, and the quick ones for
mutants."""

from __future__ import annotations

from store.rules.exploration.ledger import PURGES
from store.rules.exploration.owners import Case
from store.rules.exploration.world import FORGOTTEN, MISLED, PAUSED, REFUSED, REPEATED, Scope

from effectlog._core.attempt.stop import Released, TimedOut

WITHIN = Case("hold", body=("within", "charge"))
PARKED = Case("hold", body=("charge", "sleep"))
SENT = Case("hold", body=("signal",))
FACT = Case("hold", body=("fact", "charge"))
GIVEN_BACK = (Released(), TimedOut())
HOLD = Case("hold")
RESEND = Case("resend")
KEYED = Case("resend", keyed=True)
FORGETFUL = Case("resend", keyed=True, retention=True)
LOOK_UP = Case("look-up", ignores=True)
APPROVED = Case("hold", approved=True)
EXPIRING = APPROVED._replace(within=100.0)
BESIDE = APPROVED._replace(beside=True, is_async=True)
DOUBT_BESIDE = HOLD._replace(beside=True, is_async=True)
LOOKED_UP_BESIDE = LOOK_UP._replace(beside=True, is_async=True)
LIMITED = Case("resend", keyed=True, limited=True)
WAITED_OUT = LOOK_UP._replace(parks=True)
SETTLING = KEYED._replace(parks=True)
UNDOABLE = Case("hold", body=("charge", "fail"), undo=True)
UNDONE = UNDOABLE._replace(undoes=True, max_attempts=1)
RESENT_AND_UNDONE = UNDONE._replace(policy="resend", max_attempts=2, max_crashes=2)
KEYED_AND_UNDONE = RESENT_AND_UNDONE._replace(keyed=True)
STOPPED = Scope(KEYED, 2, 2, 1, (0, 0, 0, 0, 0), pauses=1, stops=True, refusals=False, crashes=False)
STOPPED_LOOK_UP = STOPPED._replace(case=LOOK_UP, requests=1)

# left: decisions, actions of operators, lost answers, disturbances, look-ups that can't tell.
DEFAULT: dict[str, Scope] = {
    "hold, a person": Scope(HOLD, 2, 2, left=(1, 0, 0, 0, 0), refusals=False),
    "hold, lost answers": Scope(HOLD, 2, 2, left=(0, 0, 1, 0, 0), refusals=False),
    "hold, operators": Scope(HOLD, 2, 1, left=(0, 1, 0, 0, 0), refusals=False),
    "hold, swallowed errors": Scope(HOLD._replace(swallows=True), 2, 2, left=(0, 0, 0, 0, 0)),
    "resend": Scope(RESEND, 2, 2, left=(0, 0, 0, 0, 0), refusals=False),
    "resend, a lost answer beside a late result": Scope(
        RESEND, 2, 2, left=(0, 0, 1, 0, 0), refusals=False, crashes=False
    ),
    "resend, dead letters": Scope(
        RESEND._replace(max_attempts=2, max_crashes=2, on_dead=True),
        2,
        1,
        left=(0, 1, 0, 0, 0),
        refusals=False,
    ),
    "resend with a key that is forgotten": Scope(
        FORGETFUL, 2, 2, left=(0, 0, 0, 0, 0), refusals=False, crashes=False
    ),
    "look-up": Scope(LOOK_UP, 2, 2, left=(0, 0, 0, 0, 0), refusals=False),
    "a deadline": Scope(WITHIN, 2, 1, left=(0, 0, 0, 0, 0), signals=1, refusals=False, crashes=False),
    "a sleep after an effect": Scope(PARKED, 2, 1, left=(0, 0, 0, 0, 0), refusals=False),
    "a signal, operators": Scope(SENT, 2, 0, left=(0, 1, 1, 0, 0), signals=2, refusals=False),
    "an approval": Scope(APPROVED, 2, 1, left=(0, 0, 0, 0, 0), answers=1, refusals=False),
    "kept keys": Scope(
        HOLD, 1, 1, left=(1, 2, 0, 0, 0), crashes=False, actions=("force cancel", "retry", *PURGES)
    ),
    "an approval, operators": Scope(
        APPROVED,
        2,
        1,
        left=(0, 2, 0, 0, 0),
        answers=1,
        refusals=False,
        crashes=False,
        actions=("cancel", "retry"),
    ),
    "an approval, a list changes": Scope(
        APPROVED, 2, 1, left=(0, 0, 0, 1, 0), answers=1, refusals=False, crashes=False, disturbances=()
    ),
    "an approval that expires": Scope(
        EXPIRING, 2, 1, left=(0, 0, 0, 0, 0), answers=1, refusals=False, crashes=False
    ),
    "a question beside an effect": Scope(BESIDE, 2, 1, left=(0, 0, 0, 0, 0), answers=1, refusals=False),
    "a question beside an effect, its caller leaves": Scope(
        BESIDE, 2, 1, left=(0, 0, 0, 1, 0), answers=1, refusals=False, crashes=False, disturbances=()
    ),
    "a doubt beside an effect": Scope(
        DOUBT_BESIDE, 2, 1, left=(1, 0, 0, 1, 0), refusals=False, crashes=False, disturbances=()
    ),
    "a resend beside an effect": Scope(
        RESEND._replace(beside=True, is_async=True),
        2,
        2,
        left=(0, 0, 0, 1, 0),
        refusals=False,
        crashes=False,
        disturbances=(),
    ),
    "a limit": Scope(LIMITED, 2, 2, left=(0, 0, 0, 0, 0), pauses=1, refusals=False, crashes=False),
    "a paused destination": STOPPED,
    "a paused destination, a look-up": STOPPED_LOOK_UP,
    "a look-up that parks": Scope(WAITED_OUT, 3, 1, left=(0, 0, 0, 0, 0), refusals=False, crashes=False),
    "a resend that parks": Scope(SETTLING, 3, 2, left=(0, 0, 0, 0, 0), refusals=False, crashes=False),
    "undo on failure, a person who may err": Scope(UNDONE, 2, 1, left=(1, 0, 0, 0, 0), errs=True),
    "undo on failure, a resend with a key": Scope(
        KEYED_AND_UNDONE, 2, 2, left=(0, 0, 0, 0, 0), crashes=False
    ),
    "undo on failure, a resend": Scope(
        RESENT_AND_UNDONE, 2, 2, left=(0, 0, 0, 0, 0), refusals=False, crashes=False
    ),
    "undo by operators": Scope(UNDOABLE, 1, 1, left=(1, 2, 0, 0, 0), refusals=False, crashes=False),
}

OPEN = {
    "hold, a person": {PAUSED},
    "resend with a key that is forgotten": {FORGOTTEN},
    "undo on failure, a person who may err": {PAUSED, MISLED},
    "undo on failure, a resend with a key": {REFUSED},
    "undo on failure, a resend": {REPEATED},
    "undo by operators": {PAUSED},
}
"""The windows that are known, named in the documentation, and found in these scopes: what else goes through
breaks a promise."""

LARGE: dict[str, Scope] = {
    "hold, a person, refusals": Scope(HOLD, 2, 2, left=(1, 0, 0, 0, 0)),
    "hold, two people, two operators": Scope(HOLD, 2, 2, left=(2, 2, 0, 0, 0), refusals=False),
    "hold, given back": Scope(
        HOLD._replace(is_async=True), 2, 2, left=(1, 0, 0, 1, 0), disturbances=GIVEN_BACK
    ),
    "hold, two tries": Scope(HOLD._replace(tries=2), 2, 3, left=(1, 0, 0, 0, 0)),
    "resend, lost answers": Scope(RESEND, 2, 2, left=(0, 0, 1, 0, 0)),
    "resend with a key": Scope(KEYED, 2, 2, left=(1, 0, 0, 0, 0)),
    "resend, a new key after a failure": Scope(KEYED._replace(new_key=True), 2, 2, left=(0, 0, 0, 0, 0)),
    "resend, a forgotten key and a person": Scope(FORGETFUL, 2, 2, left=(1, 0, 0, 0, 0), refusals=False),
    "look-up, a person": Scope(LOOK_UP, 2, 2, left=(1, 0, 0, 0, 1), same_process=True),
    "look-up, lost answers": Scope(LOOK_UP, 2, 2, left=(0, 0, 1, 0, 0)),
    "hold, 3 attempts, 3 requests, 2 decisions": Scope(HOLD, 3, 3, left=(2, 0, 0, 0, 0)),
    "a deadline, crashes": Scope(WITHIN, 3, 2, left=(0, 0, 0, 0, 0), signals=2, refusals=False),
    "a short deadline, operators": Scope(
        WITHIN._replace(length=0.5), 2, 1, left=(0, 1, 0, 0, 0), signals=2, refusals=False
    ),
    "a sleep over a doubt": Scope(PARKED._replace(swallows=True), 3, 2, left=(1, 0, 0, 0, 0)),
    "a fact": Scope(FACT, 3, 2, left=(0, 0, 1, 0, 0), refusals=False),
    "an approval, 3 attempts": Scope(APPROVED, 3, 1, left=(0, 0, 0, 0, 0), answers=2, refusals=False),
    "an approval, 3 attempts, operators": Scope(
        APPROVED, 3, 1, left=(0, 2, 0, 0, 0), answers=2, crashes=False, actions=("cancel", "retry")
    ),
    "a question beside an effect, 3 attempts": Scope(BESIDE, 3, 1, left=(0, 1, 1, 1, 0), answers=2),
    "a question beside an effect, given back": Scope(
        BESIDE, 2, 1, left=(0, 0, 0, 2, 0), answers=1, refusals=False, disturbances=GIVEN_BACK
    ),
    "a question that expires beside an effect": Scope(
        BESIDE._replace(within=100.0), 2, 1, left=(0, 0, 0, 1, 0), answers=1, refusals=False, crashes=False
    ),
    "a doubt beside an effect, given back": Scope(
        DOUBT_BESIDE, 2, 2, left=(1, 0, 0, 2, 0), refusals=False, disturbances=GIVEN_BACK
    ),
    "a look-up beside an effect": Scope(
        LOOKED_UP_BESIDE, 2, 1, left=(0, 0, 0, 1, 0), refusals=False, crashes=False, disturbances=()
    ),
    "a look-up that parks beside an effect": Scope(
        LOOKED_UP_BESIDE._replace(parks=True), 3, 1, left=(1, 0, 0, 1, 0), refusals=False, crashes=False
    ),
    "a paused destination, crashes": STOPPED._replace(owners=2, pauses=2, crashes=True),
    "a limit, crashes": Scope(LIMITED, 3, 2, left=(0, 0, 0, 0, 0), pauses=2),
    "a look-up that parks, crashes": Scope(WAITED_OUT, 3, 1, left=(0, 0, 0, 0, 0), refusals=False),
    "a resend that parks, crashes": Scope(SETTLING, 3, 2, left=(1, 0, 0, 0, 0), refusals=False),
    "look-up, 3 attempts, 3 requests": Scope(LOOK_UP, 3, 3, left=(0, 0, 0, 0, 0)),
    "resend, 3 attempts, 3 requests": Scope(RESEND, 3, 3, left=(0, 0, 0, 0, 0)),
    "resend with a key, 3 attempts, 3 requests": Scope(KEYED, 3, 3, left=(0, 0, 0, 0, 0)),
    "undo on failure, operators": Scope(UNDONE, 2, 1, left=(1, 2, 0, 0, 0), refusals=False),
    "undo on failure, lost answers": Scope(UNDONE, 2, 2, left=(1, 0, 1, 0, 0)),
    "undo on failure, a resend with a key, a person": Scope(KEYED_AND_UNDONE, 2, 2, left=(1, 0, 0, 0, 0)),
    "undo on failure, a resend, a person": Scope(
        RESENT_AND_UNDONE, 3, 2, left=(1, 0, 0, 0, 0), crashes=False
    ),
    "undo on failure, a resend, two tries": Scope(
        UNDONE._replace(policy="resend", tries=2), 2, 2, left=(1, 0, 0, 0, 0), refusals=False, crashes=False
    ),
    "undo on failure, a look-up": Scope(
        RESENT_AND_UNDONE._replace(policy="look-up", ignores=True), 2, 2, left=(1, 0, 0, 0, 0)
    ),
    "undo on failure, given back": Scope(
        UNDONE._replace(is_async=True), 2, 1, left=(1, 1, 0, 1, 0), refusals=False, disturbances=GIVEN_BACK
    ),
    "undo by operators, a resend with a key": Scope(
        UNDOABLE._replace(policy="resend", keyed=True), 2, 2, left=(0, 1, 0, 0, 0), crashes=False
    ),
    "undo by operators, a retry with other arguments": Scope(
        UNDOABLE._replace(varies=True),
        2,
        2,
        left=(0, 1, 0, 0, 0),
        crashes=False,
        actions=("retry", "force retry"),
    ),
    "undo of an approved effect whose list changes": Scope(
        UNDOABLE._replace(approved=True),
        2,
        2,
        left=(0, 1, 0, 1, 0),
        answers=2,
        crashes=False,
        disturbances=(),
    ),
}

WHOLE = "hold, 3 attempts, 3 requests, 2 decisions"
"""The large scope that is visited to its end: 2.5 million states, which take 3.5 GB and ten minutes."""

# Where a planted fault shows: small, and each with something that the others lack.
QUICK: dict[str, Scope] = {
    "hold": Scope(HOLD._replace(swallows=True), 2, 2, left=(1, 0, 0, 0, 0)),
    "look-up": Scope(LOOK_UP, 2, 2, left=(0, 0, 0, 0, 1), same_process=True),
    "operators": Scope(
        HOLD._replace(on_dead=True, max_crashes=2), 2, 1, left=(1, 2, 0, 0, 0), refusals=False
    ),
    "forgetful": Scope(FORGETFUL._replace(new_key=True, tries=2), 2, 3, left=(0, 0, 0, 0, 0)),
    "given back": Scope(
        HOLD._replace(is_async=True), 2, 1, left=(1, 1, 1, 1, 0), disturbances=GIVEN_BACK, refusals=False
    ),
    "a deadline": Scope(WITHIN, 2, 1, left=(0, 1, 0, 0, 0), signals=2, refusals=False),
    "a short deadline": Scope(
        WITHIN._replace(length=0.5), 2, 1, left=(0, 0, 0, 0, 0), signals=1, refusals=False
    ),
    "a sleep over a doubt": Scope(PARKED._replace(swallows=True), 3, 2, left=(0, 0, 0, 0, 0)),
    "a signal": Scope(SENT, 2, 0, left=(0, 1, 1, 0, 0), signals=2, refusals=False),
    "a fact": Scope(FACT, 2, 1, left=(0, 1, 1, 0, 0), refusals=False),
    "an approval": Scope(
        APPROVED, 2, 1, left=(0, 2, 0, 1, 0), answers=2, actions=("cancel", "retry"), disturbances=()
    ),
    "an approval that expires": Scope(EXPIRING, 2, 1, left=(0, 0, 0, 0, 0), answers=1),
    "a question beside an effect": Scope(BESIDE, 2, 1, left=(0, 0, 0, 1, 0), answers=1),
    "a doubt beside an effect": Scope(DOUBT_BESIDE, 2, 1, left=(1, 0, 0, 1, 0)),
    "a look-up beside an effect": Scope(LOOKED_UP_BESIDE, 2, 1, left=(0, 0, 0, 1, 0), refusals=False),
    "a limit": Scope(LIMITED, 2, 2, left=(0, 0, 0, 0, 0), pauses=2),
    "a doubt that parks": Scope(WAITED_OUT, 3, 1, left=(1, 0, 0, 0, 0)),
    "undo on failure": Scope(UNDONE._replace(policy="resend"), 2, 1, left=(1, 0, 0, 0, 0)),
    "undo by operators": Scope(UNDOABLE._replace(blind=True), 2, 1, left=(1, 1, 0, 0, 0), crashes=False),
    "undo, other arguments": Scope(
        UNDOABLE._replace(varies=True), 2, 2, owners=1, left=(0, 0, 0, 0, 0), crashes=False
    ),
}

# Their traces are played against real stores, whose clocks go on.
PLAYED = [
    scope._replace(exactly=False)
    for scope in DEFAULT.values()
    if not (scope.case.parks or scope.case.limited or scope.case.within)  # All runs of a store share a limit.
    and not scope.stops
    and not scope.case.undo
]

PLAYED_UNDO = [
    Scope(UNDONE._replace(policy="resend"), 2, 1, left=(1, 0, 0, 0, 0), refusals=False, exactly=False),
    DEFAULT["undo by operators"]._replace(exactly=False),
]
"""Searched to their end, because the nearest states have few undos."""
