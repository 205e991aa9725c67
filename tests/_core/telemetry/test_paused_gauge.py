"""Danger: a destination is paused, and no metric says so; or the metric outlasts the pause."""

from __future__ import annotations

import pytest
from support.paused_bank import BANK, NAME, goes_down

from effectlog import EffectLog
from effectlog._core import telemetry
from effectlog.store.rules import rate_limits

parser = pytest.importorskip("prometheus_client.parser")


async def test_a_log_that_did_not_pause_shows_it_both_ways(store, seen, monkeypatch):
    async def paused() -> set[str]:
        async with EffectLog(store) as log:
            counts = telemetry.scrape(log.run_service.engine.store.name, lambda: True)
            try:
                families = parser.text_string_to_metric_families(counts.text("")[1].decode())
            finally:
                counts.end()
            points = seen.metrics()["effectlog.destinations.paused"]["points"]
        (family,) = (one for one in families if one.name == "effectlog_destinations_paused")
        scraped = {(one.labels["destination"], one.labels["reason"]): one.value for one in family.samples}
        assert scraped.keys() == {(NAME, "manual"), (NAME, "automatic")}
        assert scraped == {
            (of["effectlog.destination"], of["effectlog.reason"]): value for of, value in points
        }
        return {reason for (_, reason), value in scraped.items() if value}

    for change, reasons in (
        (lambda log: log.pause_destination(BANK, by="ann"), {"manual"}),
        (lambda log: log.resume_destination(BANK), set()),
        (goes_down, {"automatic"}),
    ):
        async with EffectLog(store) as log:
            await change(log)
        assert await paused() == reasons
    monkeypatch.setattr(rate_limits, "RAREST_PROBE", -60.0)  # No probe came in time, so the outage expired.
    assert await paused() == set()
