"""Danger: a loop catches an outage's errors, and its run succeeds with customers unbilled, without a word."""

import warnings
from contextlib import suppress

import pytest

from effectlog import NotApplied, RunHeld, durable_task, effect, operation_id


def find_charge():
    return NotApplied()


@pytest.mark.parametrize(
    ("options", "tries", "state", "warned"),
    [
        ({"in_doubt": "resend"}, 1, "succeeded", 1),
        ({"in_doubt": find_charge}, 1, "held", 0),
        ({"in_doubt": "resend"}, 2, "succeeded", 0),
        ({"in_doubt": "hold"}, 1, "held", 0),
        ({"final": OSError}, 1, "succeeded", 0),
        ({"not_applied": OSError}, 1, "succeeded", 0),
    ],
)
async def test_a_run_that_succeeds_with_a_doubt_warns_once(log, request, options, tries, state, warned):
    sent = set()

    @effect(key="charge", **options)
    async def charge():
        if operation_id() not in sent:
            sent.add(operation_id())
            raise OSError("the provider is down")

    @durable_task(name=request.node.name)
    async def bill():
        for _ in range(tries):
            with suppress(OSError):
                await charge()

    with warnings.catch_warnings(record=True, action="always") as caught:
        for _ in range(2):
            with suppress(RunHeld):
                await log.run(bill)
    assert [run.state for run in await log.list_runs()] == [state] * 2
    places = [one.filename for one in caught if "returned while effect 'charge'" in str(one.message)]
    assert places == [__file__] * warned
