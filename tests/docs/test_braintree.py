"""Danger: the recipe in ``providers.md`` records a sale as declined while Braintree is still charging it."""

from __future__ import annotations

import re
import uuid
import warnings
from typing import Any

import pytest
from support.manual import read_page
from support.own_log import log
from support.peers import scripted
from support.snippets import snippets

from effectlog import EffectLog, Retry, RunFailed, RunHeld, destinations, durable_task

with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # It warns of its own classes.
    import braintree

__all__ = ["log"]
PAGE = read_page("reference/providers.md")
PAID = 201, "<transaction><id>paid</id><amount>5.00</amount></transaction>"
LOST = None


def unsuccessful(*codes: int) -> tuple[int, str]:
    errors = "".join(f"<error><code>{code}</code></error>" for code in codes)
    nested = f'<errors><transaction><errors type="array">{errors}</errors></transaction></errors>'
    return 422, f"<api-error-response>{nested}<message>no</message></api-error-response>"


@pytest.mark.parametrize(
    ("answers", "end", "keys"),
    [
        ([unsuccessful()], "Declined", 1),
        ([LOST, unsuccessful()], "Declined", 1),
        ([LOST, unsuccessful(915232)], "held", 1),
        ([LOST, unsuccessful(915233), unsuccessful(915233), PAID], "paid", 1),
        ([unsuccessful(915234), PAID], "paid", 2),
        ([LOST, unsuccessful(915234), unsuccessful(915234)], "ConnectionError", 1),  # Still in doubt.
        ([LOST, unsuccessful(915235), PAID], "paid", 1),
    ],
)
async def test_only_a_decline_is_recorded_as_declined(
    answers: list[Any], end: str, keys: int, log: EffectLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        destinations, "BRAINTREE", destinations.BRAINTREE.replace(settle=0, in_flight_wait=0.01)
    )
    (code,) = (code for _, code in snippets(PAGE) if "BRAINTREE" in code)
    with scripted(*answers) as (url, received):
        local = braintree.Environment("local", "127.0.0.1", url.rpartition(":")[2], url, False, None)
        gateway = braintree.BraintreeGateway(braintree.Configuration(local, "shop", "public", "private"))
        page: dict[str, Any] = {"__name__": uuid.uuid4().hex, "gateway": gateway}
        exec(code, page)
        try:
            found = await log.run(durable_task(retry=Retry(delay=0))(page["sale"]), "token", "5.00")
        except RunHeld:
            found = "held"
        except RunFailed as error:
            found = str(error)
    assert end in found
    sent = [re.search(rb"<api.request.key>(.+?)<", body)[1] for body in received]
    assert (len(sent), len(set(sent))) == (len(answers), keys)
