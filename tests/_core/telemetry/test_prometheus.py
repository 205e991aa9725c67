"""What Prometheus scrapes: the counts that OpenTelemetry gets, with labels of few values."""

from __future__ import annotations

import re
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from support.polling import eventually

from effectlog import EffectLog, Retry, durable_task, effect
from effectlog._core import telemetry
from effectlog.destinations import STRIPE

pytest.importorskip("prometheus_client")

from prometheus_client.parser import text_string_to_metric_families
from support.allowed_warnings import allows

from effectlog._core.telemetry import meters, open_stores, prometheus
from effectlog._core.telemetry.meters import COUNTERS, GAUGES, HISTOGRAMS

pytestmark = allows("no-key")

if TYPE_CHECKING:
    from support.telemetry_seen import Seen

LABELS = {"task", "effect", "destination", "limit", "state", "kind", "outcome", "reason"}


@effect(key="charge:{order}", name="scraped.charge", destination=STRIPE)
async def charge(order: str) -> str:
    return order


@durable_task(name="scraped.sell")
async def sell(order: str) -> str:
    return await charge(order)


@durable_task(name="scraped.fails", retry=Retry(max_attempts=1))
async def fails(order: str) -> None:
    raise ValueError(order)


@durable_task(name="scraped.packs", concurrency=1)
async def packs() -> None: ...


@pytest.fixture
def database(tmp_path: Path) -> str:
    return str(tmp_path / "scraped.db")


@pytest.fixture
def scraped(database: str) -> Iterator[telemetry.Counts]:
    counts = telemetry.scrape(EffectLog(database).run_service.engine.store.name)
    assert counts is not None
    yield counts
    counts.end()


def samples(counts: telemetry.Counts) -> dict[tuple[Any, ...], float]:
    """Ours, by name and labels."""
    text = counts.text("")[1].decode()
    return {
        (sample.name, *sorted(sample.labels.items())): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
        if sample.name.startswith("effectlog_")
    }


async def _work(log: EffectLog) -> None:
    async with log.worker():
        await (await log.enqueue(sell.with_options(idempotency_key="a secret"), "secret-7")).result()
        dead = await log.enqueue(fails, "secret-8")
        while (await dead.record()).finished_at is None:
            pass
    await log.enqueue(sell.with_options(delay=600), "secret-9")


async def test_it_gets_the_counts_and_no_label_of_many_values(
    database: str, scraped: telemetry.Counts
) -> None:
    async with EffectLog(database) as log:
        await _work(log)
        found = samples(scraped)
    assert found["effectlog_attempts_total", ("outcome", "succeeded"), ("task", "scraped.sell")] == 1
    assert found["effectlog_attempts_total", ("outcome", "error"), ("task", "scraped.fails")] == 1
    assert found["effectlog_dead_letters_total", ("task", "scraped.fails")] == 1
    assert found["effectlog_requests_total", ("destination", STRIPE.name), ("effect", "scraped.charge")] == 1
    assert found["effectlog_queue_wait_seconds_count", ("task", "scraped.sell")] == 1
    assert found["effectlog_runs", ("state", "pending")] == 1
    assert found["effectlog_doubt_oldest_age_seconds",] == 0
    names = {name for _, *labels in found for name, _ in labels}
    assert names <= LABELS | {"le"}
    assert not [labels for _, *labels in found if re.search("secret-[78]|a secret", str(labels))]


async def test_the_first_dead_letter_is_a_step(
    database: str, scraped: telemetry.Counts, seen: Seen, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What is born at 1 sets off no alert on ``increase()``."""
    # A shop declares fewer effects than all tests together.
    ours = [one for one in meters.declared_effects() if one.name == "scraped.charge"]
    monkeypatch.setattr(meters, "declared_effects", lambda: ours)
    async with EffectLog(database) as log, log.worker(tasks=[fails]):
        dead_letters = ("effectlog_dead_letters_total", ("task", "scraped.fails"))
        charged = ("destination", STRIPE.name), ("effect", "scraped.charge")
        begun = {
            dead_letters,
            ("effectlog_attempts_total", ("outcome", "error"), ("task", "scraped.fails")),
            ("effectlog_takeovers_total", ("reason", "process dead"), ("task", "scraped.fails")),
            ("effectlog_resends_total", *charged),
            ("effectlog_runs_failed", ("task", "scraped.fails")),
        }
        found = await eventually(lambda: samples(scraped), lambda found: begun <= found.keys())
        assert {found[counter] for counter in begun} == {0}
        assert not [labels for _, *labels in found if "concurrency" in str(labels)]  # No task is called so.
        assert "effectlog.dead_letters" in seen.metrics()
        assert seen.total("effectlog.dead_letters") == 0


async def test_a_meter_provider_is_told_the_same(
    database: str, scraped: telemetry.Counts, seen: Seen
) -> None:
    async with EffectLog(database) as log:
        await _work(log)
    assert samples(scraped)["effectlog_dead_letters_total", ("task", "scraped.fails")] == 1
    assert seen.total("effectlog.dead_letters") == 1


async def test_the_store_is_asked_once_in_a_while_however_many_ask(
    database: str, scraped: telemetry.Counts, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with EffectLog(database) as log:
        assert samples(scraped)["effectlog_runs", ("state", "pending")] == 0
        await log.enqueue(sell, "a")
        assert samples(scraped)["effectlog_runs", ("state", "pending")] == 0
        monkeypatch.setattr(prometheus, "FRESH", 0.0)
        monkeypatch.setattr(open_stores, "SHARE", 1.0)
        assert samples(scraped)["effectlog_runs", ("state", "pending")] == 1


async def test_a_store_that_does_not_answer_keeps_nobody_waiting_for_long(
    database: str, scraped: telemetry.Counts, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(open_stores, "PATIENCE", 0.2)
    async with EffectLog(database) as log:

        async def hang() -> None:
            time.sleep(1.0)

        hanging = log.run_service.engine.call(hang())
        found = samples(scraped)
        assert not hanging.done()
    assert not [name for name, *_ in found if name == "effectlog_runs"]


def test_without_its_library_nothing_is_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "effectlog._core.telemetry.prometheus")
    monkeypatch.setitem(sys.modules, "prometheus_client", None)
    assert telemetry.scrape("orders.db") is None


def test_every_instrument_has_a_name_that_prometheus_takes() -> None:
    for name, (unit, *_) in {**COUNTERS, **HISTOGRAMS, **GAUGES}.items():
        assert prometheus.metric_name(name, unit).replace("_", "").isalnum()


def test_zero_series_of_many_tasks_leave_room_for_real_counts(seen: Seen) -> None:
    """OpenTelemetry's SDK keeps 2,000 series of a counter, and puts all others into one."""
    telemetry.serves(tuple(f"one of many: {number}" for number in range(500)))
    listener = meters.meters()
    assert listener is not None
    listener.count("attempts", task="scraped.fails", outcome="error")
    assert seen.total("effectlog.attempts", task="scraped.fails") == 1
