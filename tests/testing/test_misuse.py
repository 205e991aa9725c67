"""Danger: a test asks for what there is not, tries nothing, and passes."""

from __future__ import annotations

from typing import Any

import pytest

from effectlog import ConfigurationError, EffectLog, durable_task
from effectlog.testing import CountingDestination, MovableClock, crash_matrix


@durable_task
async def ship(order_id: str) -> str:
    return order_id


@pytest.mark.parametrize("faults", ["crash", "krash", ("krash",), ("crash", "stale_owner")])
def test_a_fault_that_is_none(faults: Any) -> None:
    with pytest.raises(ConfigurationError, match="give a tuple of some of these: 'crash', 'stale owner'"):
        crash_matrix(ship, "a", faults=faults)


def test_a_function_that_is_no_task() -> None:
    with pytest.raises(ConfigurationError, match="is not a durable task; decorate"):
        crash_matrix(lambda: None)  # type: ignore[arg-type]


def test_a_destination_that_nobody_simulates() -> None:
    with pytest.raises(ConfigurationError, match="as 'accept'; there are replay, "):
        CountingDestination("accept")


def test_the_log_goes_by_the_clock_of_its_test(effect_log: EffectLog, movable_clock: MovableClock) -> None:
    run = effect_log.sync.enqueue(ship.with_options(delay=86_400), "a")
    movable_clock.advance(86_400)
    with effect_log.sync.worker():
        assert run.result(timeout=10) == "a"
