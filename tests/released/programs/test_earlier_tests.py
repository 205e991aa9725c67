"""Danger: today's build breaks a program, and the test that would have said so was changed along with it."""

from __future__ import annotations

import ast
import re
import shutil
from collections.abc import Container, Iterator
from pathlib import Path

import pytest
from support.lanes import NEEDS
from support.released_builds import (
    EIGHTH,
    LATEST,
    ROOT,
    SECOND,
    SEVENTH,
    SIXTH,
    THIRD,
    failed_tests,
    laid_out,
)

INTERNAL = re.compile(
    r"^\s*(from|import) effectlog\.(?!blocking|clients|destinations|errors|telemetry|testing|ui)"
    r"|\w\._[a-z]|^from effectlog import .*\b(commands|store|rows)\b",
    re.MULTILINE,
)
"""What a test uses that no program may rely on."""
OF_LANES = {f"pytest.mark.{need}" for need in NEEDS - {"long"} | {"gate_runs"}} | {"allows"}
ELSEWHERE = ("architecture", "benchmarks", "docs", "examples", "exploration", "released", "typing")
"""Folders about the project itself, and those whose programs run in the tests beside this one."""
SINCE_SECOND = {
    "test_a_mail_that_the_server_refused_was_not_sent": "a hang-up before the greeting is no doubt",
    "test_a_log_is_opened_and_closed_by_hand_as_often_as_one_likes": "open() may be repeated",
    "test_gevent_is_noticed_whatever_it_patched": "a log opens where sockets alone are patched",
    "test_a_hold_effect_in_doubt_holds_the_run_with_one_request": "what is called beside it gets another attempt",
    "test_a_hold_is_no_error_and_its_resolution_links_to_the_run": "the attempt tells who decided",
    "test_a_script_that_was_interrupted_in_a_sync_effect_goes_on_at_once": "the first Ctrl-C awaits a request",
    "test_an_inline_run_is_resumed_by_the_next_call_with_its_key": "a request that its caller leaves goes on",
    "test_a_store_that_does_not_answer_keeps_nobody_waiting_for_long": "it sets a constant of the inside",
    "test_concurrent_effects_share_commits": "it sets a constant of the inside",
    "test_effects_in_sequence_cost_one_durable_commit_each": "a result is durable before it is returned",
    "test_every_shown_command_works_as_it_is_pasted": "an example of the answer stands where JSON stood",
    "test_it_is_refused_where_it_is_written": "@daily is taken",
    "test_the_next_process_goes_on_in_the_trace_of_the_killed_one": "the killed attempt has a span",
    "test_the_store_is_asked_once_in_a_while_however_many_ask": "it sets a constant of the inside",
    "test_who_lacks_the_extra_is_told_how_to_install_it": "no index has the package",
}
SINCE_BOTH = {"test_an_error_of_the_codec_itself_does_not_send_it_again": "the first attempt gets the value"}
SINCE_THIRD = {
    "test_nobody_is_told_to_retry_what_every_attempt_sees_again": "RunFailed advises no retry either"
}
_HINT = "the error is the same, but no longer translates another library's word"
HINTS = {
    "test_a_task_says_how_it_is_called": _HINT,
    "test_an_option_that_there_is_not_is_told_with_the_one_that_is_meant": _HINT,
    "test_an_option_of_a_call_that_is_given_as_an_argument": _HINT,
}
DIFFERENT = {
    SECOND: SINCE_SECOND | SINCE_BOTH,
    THIRD: SINCE_THIRD | SINCE_BOTH | HINTS | {"test_so_is_one_of_an_effect_a_call_and_a_retry": _HINT},
    SIXTH: HINTS | {"test_a_foreign_keyword_of_an_effect_a_call_or_a_retry_is_refused": _HINT},
    SEVENTH: {},
    EIGHTH: {
        "test_a_model_that_is_down_is_asked_for_the_last_time_after_an_hour": "a model's 503 is no copy now",
    },
}
"""For each released build, the tests of what differs on purpose today, and why."""
STEADIED = {
    "test_the_help_answers_at_once",
    "test_a_forked_child_does_not_keep_its_dead_parents_locks",
    "test_a_question_that_expires_wakes_a_run_that_is_held_for_another",
    "test_a_run_without_attempts_fails_over_a_mere_question",
    "test_no_peer_runs_a_retry_before_its_due_time",
    "test_a_lease_lost_to_the_interpreter_lock_is_noticed_and_said",
    "test_the_lease_survives_and_the_warning_names_who_and_how_long",
    "test_code_that_holds_the_interpreter_ends_once",
    "test_many_blocking_threads_of_the_default_pool_do_not_stop_the_heartbeat",
    "test_runs_of_the_only_worker_go_on_with_the_next_one",
    "test_workers_that_were_killed_are_cleared_away",
    "test_a_second_enqueue_gets_the_live_run_and_is_told_that_it_is_not_new",
    "test_another_winner_takes_another_branch_with_its_own_values",
    "test_a_blocked_loop_is_told_with_who_and_how_long",
    "test_a_release_without_the_look_up_does_not_send_it_again",
    "test_a_lost_answer_holds_the_run",
    "test_a_read_only_tool_is_resent_and_so_is_one_with_that_rule",
    "test_it_is_warned_of_where_it_was_made_and_its_threads_end",
    "test_a_handle_or_a_worker_that_is_still_there_keeps_it_open",
    "test_an_effect_call_is_let_go_when_its_lease_ends",
    "test_the_parent_names_the_doubt_that_it_waits_for_and_the_whole_tree_is_cancelled",
    "test_an_error_of_a_thread_that_outlives_its_worker_names_its_run",
}
"""Tests whose earlier form fails on a busy machine. Today's form checks the same, and waits as needed."""
DELETED = {
    "test_a_block_that_has_not_ended_is_in_the_log_already",
    "test_a_blocked_loop_warning_names_the_task_effect_and_duration",
    "test_one_attempt_that_keeps_blocking_is_told_once",
    "test_the_line_that_calls_retry_gets_one_warning",
}
"""Tests that ask for a deleted warning, which is no promise."""
REWORDED = {
    "effectlog.engine.queue.": "effectlog.engine.batches.",
    **{
        f'"effectlog.effects.doubt.{inner}': '"effectlog._core.effects.settle_doubt.'
        for inner in ("look_up.", "waits_in_doubt.", "")
    },
    "effectlog.worker.outcome.": "effectlog._core.execution.outcome.",
    **{
        f'setattr("effectlog.{room}.': f'setattr("effectlog._core.{room}.'
        for room in ("attempt", "effects", "engine", "features", "worker")
    },
    "effectlog.telemetry import guard": "effectlog._core.telemetry import settings as guard",
    "effectlog.telemetry import prometheus": "effectlog._core.telemetry import prometheus, scrape",
    "effectlog.telemetry import meters": "effectlog._core.telemetry import scrape, serves, meters",
    "telemetry.scrape(": "scrape(",
    "telemetry.serves(": "serves(",
    "effectlog.telemetry.meters": "effectlog._core.telemetry.meters",
    "effectlog.telemetry.prometheus": "effectlog._core.telemetry.prometheus",
    'guard, "_told", set()': 'guard.is_first_in_process, "_seen", {}',
    " are: billing": " tasks: billing",
    "'~' stands for nothing here": "'~' is not expanded automatically",
    "What made it, and what it made": "Parent and child runs",
    "{child.id[-8:]} page.greet": "{child.idempotency_key} page.greet",
    "name=child.id[-8:]": "name=child.idempotency_key",
    "an idempotency key": "a run key",
    "idempotency key": "run key",
    'as in shop_app:"': 'as in shop_app,"',
    "is no EffectLog": "is not an EffectLog",
    "its answer, as JSON": "its result, as JSON",
    "its key is no text": "its key must be a string",
    '("queue", "it has': '("colour", "it has',
    'concurrency_key=, on_dead="': 'concurrency_key=, "',
    "it has name=, aliases=": "it has key=, name=, aliases=",
    r"has none.*log\.run": "has none.*EFFECTLOG_STORE",
    "itself and its arguments apart": "itself, followed by its arguments",
    "kept locked by somebody else": "locked by another session",
    "kept, and not asked for yet": "stored, but not awaited yet",
    'note != "in doubt: hold"': 'note.removesuffix("; lost its owner") != "in doubt: hold"',
    "nobody is asked anything": "no open questions",
    r'effects are not sent again\n" in found': r'effects are not sent again.\n" in found',
    "nothing of that is in doubt, but": "no doubts match; other doubts:",
    "seconds from 0 on, as": "seconds from 0 onwards, as",
    "text of 1 to 512": "string of 1 to 512",
    "with all that it made:": "and its descendants:",
}
"""Pieces of earlier messages and internal names, each with today's wording. Neither is a promise."""
ADVICE = {
    **{f'another {name}"': f'value for {name}"' for name in ("cents", "seconds")},
    'match="effectlog resolve"': 'match="record the outcome"',
    "every attempt sees that again;\\nmake a new run, with another key": "Nothing was applied",
    "make a new run, with another key, for what is left to do": "so finish the rest by hand",
    "contract       stripe/v1: a repeat gets": "destination    stripe/v1: a repeated request gets",
    "dismisses the dead letter": "can then finish this run",
    r"completed effects are not sent again.\n": "which skips completed effects",
    "not sent again, but 1 effect is in doubt and may be resent: see 'effectlog doubts' first": "mail:A-1",
    "'effectlog doubts' first": "mail:A-1",
    "effect is in doubt and may be": "Check at the destination whether",
    '"wire:A waits': "\"'wire:A' waits",
    "No live worker knows the task page.greet": "No worker knows it",
    "It is due in 10 min": "Due in 10 min",
    '"write every="': '"it has .*every="',
    """('retry="caller"' in again.__notes__[-1]) == (day.weather != "402")""": "again.__notes__",
    "write queue='mail'": "it has .*queue=",
    '"queue", "queue_name", "fair_key"': '"queue", "fair_key"',
}
"""The same for the messages that give advice."""
MENDED = {
    "assert ours() == before": "assert ours() <= before",
    "AsyncClient(timeout=0.15,": "AsyncClient(timeout=httpx.Timeout(0.15, connect=3),",
    'assert "secret" not in str(found)': (
        'assert not [one for one in found if "secret-" in str(one) or "a secret" in str(one)]'
    ),
}
"""Flaws of the earlier tests: a thread of another test may end meanwhile, a busy loop connects late, and the
metrics name the effects of other tests, some of which have "secret" in their names."""
REPLACED = {
    SECOND: REWORDED | ADVICE | MENDED,
    THIRD: REWORDED | ADVICE | MENDED,
    SIXTH: ADVICE,
    SEVENTH: {},
    EIGHTH: {},
}
"""For each released build, the pieces of its tests that are replaced before they run."""
AS_BLIND_AS_THEN = """
import collections
from effectlog._base import user_warnings
from effectlog._core.checks import declarations

user_warnings.unraised = collections.deque(maxlen=0)
declarations.warn_caller = user_warnings.warn
"""
"""Before 0.5, tests passed although they warned, because an error filter didn't work."""
ALWAYS_RUN = {EIGHTH: ["tests/_core/effects/test_replay.py"]}
"""A new release has no changed test yet, and pytest must not get an empty list."""


def is_import(node: ast.stmt) -> bool:
    if isinstance(node, ast.If):
        return all(is_import(inner) for inner in [*node.body, *node.orelse])
    return isinstance(node, ast.Import | ast.ImportFrom)


def is_docstring(node: ast.stmt) -> bool:
    return (
        isinstance(node, ast.Expr)
        and isinstance(node.value, ast.Constant)
        and isinstance(node.value.value, str)
    )


def is_path(node: ast.stmt) -> bool:
    """Whether it names a file of the repository, which a test file that has moved does in another way."""
    return isinstance(node, ast.Assign) and bool(
        re.match(r"Path\(__file__\)|ROOT /", ast.unparse(node.value))
    )


def statements(text: str, lanes: Container[str] = OF_LANES) -> tuple[dict[str, str], set[str]]:
    """Return the ASTs of a file's tests by name, and of its other statements, less docstrings and imports.

    A test's name and its markers for lanes and warnings are left out too, because they change no check.
    """
    module = ast.parse(text)
    for node in ast.walk(module):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            node.body = [inner for inner in node.body if not is_docstring(inner)]
    tests, others = {}, set()
    for node in module.body:
        name = getattr(node, "name", "")
        if name.startswith(("test_", "Test")):
            node.decorator_list = [
                one for one in node.decorator_list if ast.unparse(one).partition("(")[0] not in lanes
            ]
            node.name = ""
            tests[name] = ast.dump(node)
        elif not is_import(node) and not is_path(node) and not ast.unparse(node).startswith("pytestmark = "):
            others.add(ast.dump(node))
    return tests, others


def changed_tests(text: str, today: list[tuple[dict[str, str], set[str]]]) -> list[str]:
    """Name the tests of an earlier file that no file of today has unchanged, along with all their helpers."""
    tests, others = statements(text)
    kept = {test for tests_now, others_now in today if others <= others_now for test in tests_now.values()}
    return [name for name, test in tests.items() if test not in kept]


def public_files(commit: str) -> Iterator[tuple[Path, str]]:
    """Yield the name and text of each test file that uses only public names, with today's wording."""
    then = laid_out(commit, "tests")
    for test in sorted(then.rglob("test_*.py")):
        name, text = test.relative_to(then), test.read_text(encoding="utf-8")
        if name.parts[1] not in ELSEWHERE and not INTERNAL.search(text):
            for old, new in REPLACED[commit].items():
                text = text.replace(old, new)
            yield name, text


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.gate_runs(LATEST)
@pytest.mark.parametrize("commit", DIFFERENT)
def test_it_passes_as_it_was(commit: str, tmp_path: Path) -> None:
    then = laid_out(commit, "tests") / "tests"
    # Today's helpers go over the earlier ones, because they know the inside.
    for helpers in (then, ROOT / "tests"):
        shutil.copytree(
            helpers,
            tmp_path / "tests",
            ignore=shutil.ignore_patterns("test_*.py", "__pycache__"),
            dirs_exist_ok=True,
        )
    todays = {path.parent.name: path for path in (ROOT / "tests").rglob("conftest.py")}
    for earlier in then.glob("*/**/conftest.py") if commit in (SECOND, THIRD) else ():  # Their folders moved.
        name = earlier.parent.name.replace("transactions", "transactional")
        shutil.copy(todays[name], tmp_path / earlier.relative_to(then.parent))
    # The earlier tests read their own pages, and today's helpers read today's.
    for folder in (laid_out(commit, "docs") / "docs", ROOT / "docs", ROOT / "examples"):
        shutil.copytree(folder, tmp_path / folder.name, dirs_exist_ok=True)
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    today = [statements(test.read_text(encoding="utf-8")) for test in (ROOT / "tests").rglob("test_*.py")]
    if commit == SECOND:  # What the third build has kept runs in its case, unless a marker keeps it out.
        today += [statements(text, lanes=()) for _, text in public_files(THIRD)]
    changed = [*ALWAYS_RUN.get(commit, ())]
    for name, text in public_files(commit):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text, encoding="utf-8")
        changed += [
            f"{name}::{function}"
            for function in changed_tests(text, today)
            if function not in STEADIED | DELETED
        ]
    quick = "not long and not slow and not timed and not history"
    # What differs on purpose fails halfway, and another test would be blamed for the log that it leaves open.
    left_open = "-Wignore::pytest.PytestUnraisableExceptionWarning"
    if commit in (SECOND, THIRD, SIXTH):
        with (tmp_path / "tests" / "conftest.py").open("a", encoding="utf-8") as conftest:
            conftest.write(AS_BLIND_AS_THEN)
    by_file = ["-n2", "--dist=loadfile"]  # An earlier module's fixture may not bear being set up twice.
    failed = failed_tests(
        tmp_path, [*by_file, "-m", quick, left_open, f"--basetemp={tmp_path}/base", *changed]
    )
    names = {name.rpartition("::")[2].partition("[")[0] for name in failed}
    assert names == set(DIFFERENT[commit])
