"""Marks each test by what it needs, chooses README's for a bare ``pytest``, and refuses skips in CI.

A *lane* is one run of pytest by a script in ``.ci``. Paths here are relative to ``tests``.
"""

from __future__ import annotations

import os
import re
from collections.abc import Generator, Iterator
from fnmatch import fnmatch, fnmatchcase
from functools import cache
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
LANE = "EFFECTLOG_TEST_LANE"

CORE = """
    system/crash system/property testing/conformance
    store/test_*.py store/sql store/sqlite store/rules/test_*.py store/rules/exploration/test_invariants.py
    _base/test_retry.py _tools/reconcile/test_outages.py _tools/reconcile/test_stale_plans.py
    _core/effects/test_*.py _core/effects/beside _core/effects/doubt _core/runs/once _core/execution/undo
    _core/effects/determinism _core/effects/waits/test_facts.py _core/effects/waits/test_signals.py
    _core/attempt/test_cancellation_and_timeouts.py _core/runs/test_cancel.py
    _core/execution/test_attempt_outcomes.py _core/execution/test_crash_budget.py
    _core/execution/test_lease_renewal.py _core/execution/test_release.py _core/execution/test_retries.py
    _core/execution/test_takeover.py _core/execution/test_timeouts.py
    _core/worker/test_claim_with_enqueue.py _core/worker/test_concurrency.py
"""
"""The core is what needs nothing in these places. It runs with the extra ``test`` alone."""
README = """
    system/crash system/property testing/conformance/test_stores.py
    _core/effects/test_durable_results.py _core/effects/test_ordering.py _core/effects/test_replay.py
    _core/effects/test_senders.py _core/effects/doubt
    _core/runs/once/test_one_run_for_all.py _core/execution/undo/test_undo.py
    _core/execution/test_lease_renewal.py _core/execution/test_retries.py _core/execution/test_takeover.py
"""
"""The part of the core that a bare ``pytest`` runs. It must end within a minute on two slow cores."""

NEEDED_IN = {
    "postgres": """
        store/postgres store/test_filter_cost.py _core/effects/beside/test_request_resources.py
        _core/effects/doubt/test_listing_cost.py store/rules/test_key_turns.py
    """,
    "framework": """
        agents benchmarks clients codec destinations django docs examples released system/queues system/typing
        telemetry testing/destinations ui web _compat _core/attempt/test_own_event_loop.py
        _core/attempt/test_swallowed_exceptions.py _core/client_errors _core/sending_keys _core/providers
        _core/decorators/test_sessions.py _core/decorators/test_wrapping.py
        _core/effects/beside/test_agent_tools.py _core/effects/doubt/test_exceptions.py
        _core/effects/doubt/test_missing_keys.py _core/effects/doubt/test_redirects.py
        _core/effects/doubt/test_server_errors.py _core/effects/doubt/test_webhooks.py
        _core/effects/test_bypassed_policies.py _core/effects/test_error_messages.py
        _core/effects/transactional _core/engine/test_gevent.py _core/effects/approvals/test_approval_text.py
        _core/effects/approvals/test_changed_calls.py _core/effects/approvals/test_open_questions.py
        _core/keys _core/runs/test_on_dead.py _core/runs/test_search.py _core/runs/within _core/telemetry
        _core/test_child_processes.py _core/effects/test_codec_outage.py system/test_ordinary_day.py
        _core/effects/test_written_arguments.py _core/runs/test_live_errors.py
        system/test_frozen_time.py system/patient _core/effects/determinism/test_everyday_jobs.py
        _core/effects/determinism/test_handlers.py _core/effects/determinism/test_real_clients.py
        _core/effects/determinism/test_changed_keys.py
    """,
    "history": "released/programs released/migrations",
}
"""Marker: the folders and files that have it. The core's run doesn't import them."""
NEEDED_BY_FIXTURE = {"postgres_url": "postgres", "browser": "browser"}
ON_POSTGRES = re.compile("postgres|asyncpg|psycopg")
"""In the name of a case. Such a case asks for its server only while it is set up."""
POSTGRES_CASE = re.compile(r"\bpostgres(ql)?\b")
SAMPLED_ON_POSTGRES = """
    cli ui web _tools system/test_ordinary_day.py _core/attempt _core/decorators _core/keys
    _core/client_errors _core/sending_keys _core/providers
    _core/effects/test_*.py _core/effects/beside _core/effects/doubt _core/effects/waits
    _core/effects/approvals _core/effects/children _core/effects/limits _core/execution/undo _core/runs/once
    _core/worker/schedules
    _core/effects/determinism system/patient system/test_advice.py system/test_payouts.py
"""
"""These test code that is the same for both stores. The gate runs a fifth of their cases on PostgreSQL."""
NEEDS = {"postgres", "framework", "browser", "history", "slow", "long", "nightly", "timed", "paced"}
SLOW_TIME_LIMIT = 600
"""Seconds. Beside tests that each start several workers, a test that computes takes seven times as long."""

LISTED_SKIPS = {
    "a sync agent can't call an async tool": "*",
    "Windows": "windows",
    "only Linux ": "windows macos",
    "before PostgreSQL 16 the plan for any arguments can't be asked for": "oldest-postgres",
    # It bounds Django's version, which these lanes choose. The suite runs the test.
    "needs django-tenants": "django:*",
    # A door is installed without the other's framework, and without MCP.
    "could not import 'langchain": "pydantic-ai:*",
    "could not import 'pydantic_ai": "langchain:*",
    "could not import 'effectlog.agents.pydantic_ai'": "langchain:*",
    "could not import 'mcp": "*:*",
    "could not import 'pydantic_ai.durable_exec.conformance'": "pydantic-ai:oldest",  # It came later.
    "module 'pydantic_ai' has __version__": "pydantic-ai:oldest",
    "MCP needs `": "pydantic-ai:newest",
}
"""How the reason of a skip begins: the lanes that allow it. In a lane, any other skip fails."""


@cache
def found_at(places: str) -> list[Path]:
    return [path for place in places.split() for path in TESTS.glob(place)]


def lies_in(path: Path, places: str) -> bool:
    return any(path.is_relative_to(place) for place in found_at(places))


def needs_at(path: Path) -> set[str]:
    return {need for need, places in NEEDED_IN.items() if lies_in(path, places)}


def pytest_configure(config: pytest.Config) -> None:
    """Without ``-m``, a run that names its tests gets all of them that don't take minutes."""
    if not config.option.markexpr:
        named = config.args_source is pytest.Config.ArgsSource.ARGS or config.option.keyword
        config.option.markexpr = "not long" if named else "readme"
    if os.environ.get(LANE) and config.option.durations is None:
        config.option.durations = 10  # Set here, because CI runs README's commands word for word.


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    places = {"core": CORE, "readme": README}.get(config.option.markexpr)
    if places is None or not collection_path.is_relative_to(TESTS):
        return None
    leads_there = any(place.is_relative_to(collection_path) for place in found_at(places))
    wanted = (leads_there or lies_in(collection_path, places)) and not needs_at(collection_path)
    return None if wanted else True


def outside_of_named_cases(cases: list[pytest.Function]) -> Iterator[pytest.Function]:
    """Yield the cases of one test that its marker ``gate_runs`` doesn't name."""
    patterns = cases[0].get_closest_marker("gate_runs").args
    ids = [case.callspec.id for case in cases]
    for pattern in patterns:
        if not any(fnmatchcase(one, pattern) for one in ids):  # Else a renamed case would leave the gate.
            pytest.fail(f"{cases[0].originalname} has no case {pattern!r}: it has {ids}", pytrace=False)
    for one, case in zip(ids, cases, strict=True):
        if not any(fnmatchcase(one, pattern) for pattern in patterns):
            yield case


def outside_of_postgres_sample(tests: list[pytest.Function]) -> Iterator[pytest.Function]:
    """Of one file's cases that repeat an SQLite case on PostgreSQL, yield all but the first of every five."""
    names = {test.name for test in tests}
    repeats = [
        test
        for test in tests
        if (twin := POSTGRES_CASE.sub("sqlite", test.name)) != test.name
        and twin in names
        and not any(map(test.get_closest_marker, ("gate_runs", "long", "timed")))
    ]
    yield from (test for number, test in enumerate(repeats) if number % 5)


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, object, object]:
    cases = yield
    if isinstance(cases, list) and cases and cases[0].get_closest_marker("gate_runs"):
        for case in outside_of_named_cases(cases):
            case.add_marker("nightly")
    return cases


def pytest_collectreport(report: pytest.CollectReport) -> None:
    """A report has all tests of a file in their order, so the sample is the same in each run."""
    tests = [one for one in report.result if isinstance(one, pytest.Function)]
    if tests and lies_in(tests[0].path, SAMPLED_ON_POSTGRES):
        for test in outside_of_postgres_sample(tests):
            test.add_marker("nightly")


@pytest.hookimpl(tryfirst=True)  # Before pytest chooses by the markers.
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    paths = {item.path for item in items}
    places = {path: (needs_at(path), lies_in(path, CORE), lies_in(path, README)) for path in paths}
    for item in items:
        needs, in_core, in_readme = places[item.path]
        fixtures = getattr(item, "fixturenames", ())
        needs = needs | {need for fixture, need in NEEDED_BY_FIXTURE.items() if fixture in fixtures}
        if ON_POSTGRES.search(item.name):
            needs.add("postgres")
        for need in needs:
            item.add_marker(need)
        if in_core and NEEDS.isdisjoint(marker.name for marker in item.iter_markers()):
            item.add_marker("core")
            if in_readme:
                item.add_marker("readme")
        elif item.get_closest_marker("slow") and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(SLOW_TIME_LIMIT))


def refuse_unlisted_skip(report: pytest.TestReport | pytest.CollectReport) -> None:
    lane = os.environ.get(LANE)
    if not lane or not report.skipped or hasattr(report, "wasxfail"):
        return
    reason = report.longrepr[2].removeprefix("Skipped: ")
    allowing = " ".join(lanes for known, lanes in LISTED_SKIPS.items() if reason.startswith(known))
    if not any(fnmatch(lane, pattern) for pattern in allowing.split()):
        report.outcome = "failed"
        report.longrepr = (
            f"the lane {lane} would skip this: {reason}\n"
            "Install what it needs, or add the reason to LISTED_SKIPS in tests/support/lanes.py."
        )


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    refuse_unlisted_skip(report := (yield))
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    refuse_unlisted_skip(report := (yield))
    return report


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if config.option.markexpr == "readme":
        terminalreporter.write_line(
            "Those were the main promises, on SQLite. `pytest -m core` tests more, and .ci/run adds PostgreSQL,\n"
            "frameworks, earlier builds and the command line: see docs/contributing/contributing.md."
        )
