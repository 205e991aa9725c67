"""Gives each test an empty store, because its rows reuse the ids of which keys are made.

A log that a class or a fixture has opened stays open for its tests. Like the rows of ``setUpTestData``, the
runs of that set-up stay, and each test's own runs are deleted.
"""

import sys
from typing import Any

import wrapt

from effectlog.django.project import kept, logs
from effectlog.log import opened_for_good


def keep(holder: object = None) -> None:
    """Keep the log and its new runs until ``clear(holder)``."""
    if True not in logs or holder in kept or (holder is None and kept):
        return
    kept[holder] = _new_rows()


def clear(holder: object = None) -> None:
    """Drop what a test has left, and what was kept for this holder."""
    if holder is not None:
        kept.pop(holder, None)
    if True not in logs:
        return
    if not kept:
        logs.pop(True).sync.close()
        return
    service = logs[True].run_service
    service.engine.call(_delete(service, _new_rows())).result()


def _new_rows() -> set[Any]:
    """Return the ids of new runs, and new keys as (scope, key). A test may have purged a key's runs."""
    log = opened_for_good(logs[True])
    engine: Any = log.run_service.engine
    keys = engine.call(engine.store._all_keys()).result()  # noqa: SLF001 - ours
    runs = log.sync.list_runs(limit=1_000_000, values=False)
    return {*keys, *(run.id for run in runs)}.difference(*kept.values())


async def _delete(service: Any, rows: set[Any]) -> None:
    """Delete as a purge does, but also a run with a doubt, and a kept key."""
    run_ids = [row for row in rows if isinstance(row, str)]
    for run_id in run_ids:
        await service.cancel(run_id, force=True)
    execute = service.engine.store._rows  # noqa: SLF001 - in memory, one connection reads and writes
    for table in "runs", "attempts", "effects", "marks":
        await execute(f"purge_{table}", run_ids)
    await execute("take_keys", list(rows.difference(run_ids)))


def follow_test_runner(testcases: Any) -> None:
    """Wrap the two steps of unittest that lie between tests, because Django has no signal for them."""

    def before(set_up_class: Any, _suite: object, args: Any, kwargs: Any) -> None:
        keep()
        set_up_class(*args, **kwargs)
        keep(type(args[0]))

    def after(tear_down_class: Any, _suite: object, args: Any, kwargs: Any) -> None:
        previous = getattr(args[1], "_previousTestClass", None)
        tear_down_class(*args, **kwargs)
        if previous is not None:
            clear(None if type(args[0]) is previous else previous)

    def without_plugin(tear_down: Any, _case: object, args: Any, kwargs: Any) -> None:
        tear_down(*args, **kwargs)
        kept.setdefault(None, set())  # Any fixture may refer to the log.
        clear()

    wrapt.wrap_function_wrapper("unittest", "TestSuite._handleClassSetUp", before)
    wrapt.wrap_function_wrapper("unittest", "TestSuite._tearDownPreviousClass", after)
    if "pytest_django.plugin" in sys.modules and "effectlog.testing.plugin" not in sys.modules:
        wrapt.wrap_function_wrapper(testcases, "SimpleTestCase._post_teardown", without_plugin)
