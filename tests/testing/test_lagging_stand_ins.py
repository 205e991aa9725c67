"""Danger: a crash matrix fails a right look-up because its stand-in lags, or passes a broken one."""

import time

import pytest

from effectlog import Applied, Destination, NotApplied, Retry, durable_task, effect, operation_id
from effectlog.testing import crash_matrix

pytestmark = pytest.mark.usefixtures("own_schedules")


def paying(settle, lag):
    charges = []

    def find() -> Applied | NotApplied:
        found = any(key == operation_id() and at + lag <= time.monotonic() for key, at in charges)
        return Applied("paid") if found else NotApplied()

    bank = settle and Destination("bank", on_repeat="ignores", settle=settle)

    @durable_task(name="lagging.matrix", retry=Retry(delay=0.0))
    @effect(key="charge", destination=bank, in_doubt=find)
    def pay() -> str:
        charges.append((operation_id(), time.monotonic()))
        return "paid"

    return pay


@pytest.mark.parametrize("settle", [None, 600])
def test_a_search_that_lags_within_the_settle_time_passes(settle) -> None:
    report = crash_matrix(paying(settle, lag=0.2))
    assert not report.problems


def test_a_search_that_lags_for_longer_is_reported() -> None:
    (problem,) = crash_matrix(paying(0.05, lag=600)).problems
    assert "would happen 2 times: its look-up missed the operation" in problem
