"""Released builds have stored these words. If this fails, put the phrase back, and leave the test alone."""

from effectlog._base import stored_phrases
from effectlog._base.error_info import describe

RELEASED = {
    "FINAL_HEADING": "The effect had failed with:",
    "TASK_HEADING": "The task had failed with:",
    "DURING_HANDLING": "During handling of the above exception",
    "FAILED_WITH": "failed with",
    "WAS_CANCELLED": "was cancelled",
    "WAITS_FOR_DEPLOY": "the run waits up to an hour for a worker of another release",
    "SKIPS_WRITES": "No call restarts it, because a replay would succeed without those changes",
    "NOT_UNDONE": "effect {key!r} of run {run_id} is not undone: ",
    "ABOUT_SIGNAL": "signal {key!r} ",
    "BY_LOOK_UP": "look-up",
    "BY_LATE_OUTCOME": "late outcome of attempt",
    "VALUE_WAS_MISSING": "completed, but its result could not be stored: ",
    "WITHOUT_OUTCOME": "earlier request(s) had no outcome",
    "TO_EFFECT": "effect ",
    "TO_TASK": "a run of {task}",
    "TO_ENQUEUE": "another run",
    "TO_SIGNAL": "a wait for signal {key!r}",
    "UNSTORED": "effectlog: the result was not stored",
}


def test_each_phrase_has_its_released_text_and_none_is_added() -> None:
    assert {name: text for name, text in vars(stored_phrases).items() if name.isupper()} == RELEASED


def test_python_still_writes_its_phrase_after_a_handled_error() -> None:
    error = ValueError("raised")
    error.__context__ = OSError("handled")
    before, _, after = describe(error).traceback.partition(stored_phrases.DURING_HANDLING)
    assert "OSError: handled" in before
    assert "ValueError: raised" in after
