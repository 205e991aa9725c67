"""Provides fixtures that pytest loads automatically when effectlog is installed.

``effect_log`` is an open log in a temporary file. ``counting_destination`` starts simulated destinations,
which count requests and effects separately and are closed after the test. ``movable_clock`` is a clock that
the test advances. ``crash_matrix`` provides the function of the same name.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:  # pytest loads this module in every project that has effectlog installed.
    from effectlog import EffectLog
    from effectlog.testing import CountingDestination, MovableClock


def _django_store(action: str, holder: object = None) -> None:
    """Keep or clear the tests' store of a Django project. Any fixture may be the one to set Django up."""
    if stores := sys.modules.get("effectlog.django.store_per_test"):
        getattr(stores, action)(holder)


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_protocol() -> Iterator[None]:
    _django_store("keep")
    yield
    _django_store("clear")


@pytest.hookimpl(hookwrapper=True)
def pytest_fixture_setup(fixturedef: Any, request: pytest.FixtureRequest) -> Iterator[None]:
    outlives_test = fixturedef.scope != "function"
    if outlives_test:  # Added first, so that it runs after the fixture's own teardown.
        request.addfinalizer(lambda: _django_store("clear", fixturedef))
    yield
    if outlives_test:
        _django_store("keep", fixturedef)


@pytest.fixture
def movable_clock() -> MovableClock:
    """Return a clock that is frozen until ``advance(seconds)``. The test's ``effect_log`` uses this clock.

    For any other log, write ``EffectLog(SqliteStore(path, clock=movable_clock))``.
    """
    from effectlog.testing import MovableClock  # noqa: PLC0415 - pytest loads this module in every project

    return MovableClock()


@pytest.fixture
def effect_log(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[EffectLog]:
    """Provide an open log in a new file. Call ``effect_log.sync.run(task, …)``, or await ``run``."""
    from effectlog import EffectLog  # noqa: PLC0415 - as above
    from effectlog.store.sqlite import SqliteStore  # noqa: PLC0415 - as above

    moved = "movable_clock" in request.fixturenames
    clock = request.getfixturevalue("movable_clock") if moved else None
    log = EffectLog(SqliteStore(tmp_path / "effects.db", clock=clock))
    log.sync.open()
    try:
        yield log
    finally:
        log.sync.close()


@pytest.fixture
def django_effect_log() -> Iterator[EffectLog]:
    """Replace a Django project's log with a new one. See ``effectlog.django.testing.temporary_log``."""
    # By name, because the Django app is a higher layer that most projects don't install.
    with import_module("effectlog.django.testing").temporary_log() as log:
        yield log


@pytest.fixture
def counting_destination() -> Iterator[Callable[..., CountingDestination]]:
    """Provide a function that starts a simulated destination of one of ``KINDS``, such as ``"replay"``."""
    from effectlog.testing import CountingDestination  # noqa: PLC0415 - as above

    with ExitStack() as stack:

        def start(kind: str = "replay", **options: Any) -> CountingDestination:
            return stack.enter_context(CountingDestination(kind, **options))

        yield start


@pytest.fixture
def crash_matrix() -> Callable[..., Any]:
    """Return the ``crash_matrix`` function. Use it as ``crash_matrix(task, *args).raise_if_unsafe()``."""
    from effectlog.testing import crash_matrix  # noqa: PLC0415 - as above

    return crash_matrix
