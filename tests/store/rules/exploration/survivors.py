"""Why a planted fault may survive: no promise tells it from the rules.

One reason holds for whatever is left of a function once the others are caught. ``hunt`` prints it, or says
that there is none: then a promise is missing.
"""

from __future__ import annotations

_WHY = {
    "the store checks it again, so an owner that errs is refused and looks once more": (
        "Journal._take_over",
        "Journal.learn",
        "Call._after_store_refused",
        "Call._record_start",
        "resolve",
        "_question",
        "_raise_refused",
        "park",
        "reread_effect",
        "stopped_by",
    ),
    "a request that was never made counts as a doubt, which costs a question and no second effect": (
        "Call._not_called",
        "Call._take_back",
    ),
    "it waits in its place instead of parked, or looks once more": (
        "_SignalWait.run",
        "_is_answered_in_place",
        "_is_over",
        "_learn",
        "_length",
        "_sleep",
        "ask_first",
        "hold_or_park",
        "others_progressing",
        "park_for",
        "stay_in_doubt",
        "suspend",
        "wait_for_slot",
    ),
    "it comes one moment sooner or later": ("_SignalWait._decided", "_not_over", "standing"),
    "how long something lasts is not told apart here; the tests of doubts and limits do, in real time": (
        "_mark_id",
        "_settle_not_applied",
        "_miss_conditions",
        "count",
        "count_look_up",
        "decide",
        "limit_of",
        "note_slow_down",
        "remember",
    ),
    "the run goes on or ends all the same, and its attempt is called something else": (
        "Attempt.end_suspended",
        "_after_error",
        "_must_hold",
        "end_attempt",
        "end_of",
        "_released",
        "leave",
    ),
    "it asks where the answer is known anyway: a first request is never past its horizon": (
        "Call._check_still_allowed",
    ),
    "it changes a text for people": ("answer", "credit", "expire"),
}


def why_it_survives(function: str) -> str:
    """The reason for a mutant of this function; empty where nobody has given one."""
    return next((reason for reason, functions in _WHY.items() if function in functions), "")


def excused() -> set[str]:
    """The functions of which something may survive."""
    return {function for functions in _WHY.values() for function in functions}
