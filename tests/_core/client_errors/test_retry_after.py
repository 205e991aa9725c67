"""Danger: a 429 says when to come back, the next try comes at once, and the destination locks the account."""

from __future__ import annotations

import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from pathlib import Path
from typing import Any

import pytest
from support import peers
from support.allowed_warnings import allows
from support.bare_store import store
from support.polling import eventually

from effectlog import Applied, EffectLog, Retry, RunFailed, RunState, durable_task, effect
from effectlog._base.model import AttemptOutcome
from effectlog._core.client_errors.read_errors import retry_delay_of

pytestmark = allows("no-key")

__all__ = ["store"]

aiohttp = pytest.importorskip("aiohttp")

AT_ONCE = Retry(max_attempts=2, delay=0.0, jitter=0.0)
SOON = 0.3


class BusyError(Exception):
    def __init__(self, retry_after: Any) -> None:
        super().__init__("come back later")
        self.retry_after = retry_after


def in_an_hour() -> datetime:
    return datetime.now(UTC) + timedelta(hours=1)


@pytest.mark.parametrize(
    ("said", "seconds"),
    [
        (7, 7.0),
        (0.25, 0.25),
        ("7", 7.0),
        (timedelta(minutes=2), 120.0),
        (datetime.now(UTC) - timedelta(hours=1), 0.0),
        (None, 0.0),
        (True, 0.0),
        (-5, 0.0),
        (float("nan"), 0.0),
        (float("inf"), 0.0),
        ("soon", 0.0),
        (1_764_547_200, 0.0),  # The time since 1970, which some put there; this one is past.
        (in_an_hour().timestamp() * 1000, 0.0),
        ("Fri, 31 Dec 9999 23:59:59 GMT", 0.0),
        ("Thu, 01 Jan 1970 00:00:00 GMT", 0.0),
        (object(), 0.0),
    ],
    ids=lambda value: (
        type(value).__name__ if isinstance(value, str | float) else None
    ),  # No time of day: all processes of a run collect the same.
)
def test_what_an_error_asks_for(said: Any, seconds: float) -> None:
    assert retry_delay_of(BusyError(said)) == seconds


def test_an_error_may_name_a_moment_in_any_of_these_forms() -> None:
    then = in_an_hour()
    texts = format_datetime(then, usegmt=True), str(int(then.timestamp())), f"{then:%Y-%m-%dT%H:%M:%SZ}"
    for said in (then, then.replace(tzinfo=None), then.timestamp(), *texts):
        assert retry_delay_of(BusyError(said)) == pytest.approx(3600.0, abs=60.0), said


def test_what_is_raised_from_it_and_what_holds_it_ask_for_the_same() -> None:
    mine = ValueError("mine")
    mine.__cause__ = BusyError(7)
    assert retry_delay_of(mine) == 7.0
    assert retry_delay_of(ExceptionGroup("several", [ValueError(), BusyError(3), mine])) == 7.0
    assert retry_delay_of(ValueError()) == 0.0

    class AngryError(Exception):
        @property
        def retry_after(self) -> float:
            raise RuntimeError("nobody reads this")

    assert retry_delay_of(AngryError()) == 0.0


async def test_a_date_counts_by_the_clock_of_the_answer() -> None:
    # Its clock is hours ahead of ours, and the pause it means is a minute.
    sent = datetime.now(UTC) + timedelta(hours=5)
    headers = {"Retry-After": format_datetime(sent + timedelta(minutes=1), usegmt=True)}
    with peers.answering(503, {}, headers, sent_at=sent) as (url, _):
        async with aiohttp.ClientSession() as session, session.post(url) as response:
            with pytest.raises(aiohttp.ClientResponseError) as caught:
                response.raise_for_status()
    assert retry_delay_of(caught.value) == 60.0


@pytest.fixture(params=["Asia/Tokyo", "America/New_York"])
def far_from_utc(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """This machine's local time."""
    monkeypatch.setenv("TZ", request.param)
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


RFC_850, ASCTIME, NO_ZONE = "%A, %d-%b-%y %H:%M:%S GMT", "%a %b %d %H:%M:%S %Y", "%a, %d %b %Y %H:%M:%S"


@pytest.mark.usefixtures("far_from_utc")
@pytest.mark.parametrize("sent", [RFC_850, ASCTIME, NO_ZONE])
@pytest.mark.parametrize("again", [RFC_850, ASCTIME, NO_ZONE])
def test_a_date_without_a_zone_is_no_local_time(sent: str, again: str) -> None:
    error = BusyError(None)
    now = datetime.now(UTC)
    headers = {"Date": now.strftime(sent), "Retry-After": (now + timedelta(minutes=2)).strftime(again)}
    error.headers = headers  # type: ignore[attr-defined]
    assert retry_delay_of(error) == 120.0


_asked: list[float] = []


@effect(key="inside:{said}", retry=AT_ONCE)
async def asks_twice(said: float) -> int:
    _asked.append(time.monotonic())
    if len(_asked) == 1:
        raise BusyError(said)
    return len(_asked)


@effect(key="once:{said}")
def asks(said: float) -> None:
    raise BusyError(said)


async def _told(_: float) -> Applied:
    _asked.append(time.monotonic())
    if len(_asked) == 1:
        raise BusyError(SOON)
    return Applied(len(_asked))


@effect(key="looked:{said}", in_doubt=_told, retry=AT_ONCE)
async def looks(said: float) -> int:
    raise ConnectionResetError(f"after {said}")


@durable_task(name="tries inside")
async def tries_inside(said: float) -> int:
    return await asks_twice(said)


@durable_task(name="looks up")
async def looks_up(said: float) -> int:
    return await looks(said)


@durable_task(name="tries again", retry=AT_ONCE)
def tries_again(said: float) -> None:
    asks(said)


async def test_a_tasks_next_attempt_comes_no_sooner(store: str) -> None:
    async with EffectLog(store) as log, log.worker():
        late, soon = await log.enqueue(tries_again, 3600.0), await log.enqueue(tries_again, SOON)
        with pytest.raises(RunFailed):
            await soon.result(20)
        first, second = (await soon.record()).attempts
        assert first.ended_at is not None
        assert (second.started_at - first.ended_at).total_seconds() >= SOON
        # Its thread may be the slower one.
        record = await eventually(late.record, lambda record: record.error is not None, timeout=20)
        (only,) = record.attempts
        assert (record.state, only.outcome) == (RunState.PENDING, AttemptOutcome.ERROR)
        assert only.ended_at is not None
        assert (record.due_at - only.ended_at).total_seconds() >= 3600.0


@pytest.mark.parametrize("task", [tries_inside, looks_up], ids=["request", "look-up"])
async def test_an_effects_next_request_and_a_look_ups_next_question_come_no_sooner(
    tmp_path: Path, task: Any
) -> None:
    _asked.clear()
    async with EffectLog(tmp_path / "runs.db") as log, log.worker():
        assert await (await log.enqueue(task, SOON)).result(20) == 2
    assert _asked[1] - _asked[0] >= SOON


async def test_who_goes_on_after_a_release_keeps_the_pause(store: str) -> None:
    _asked.clear()
    async with EffectLog(store) as log:
        worker = log.worker()
        async with worker:
            run = await log.enqueue(tries_inside, 3600.0)
            while not any(effect.error for effect in (await run.record()).effects):
                pass
            await worker.release()
        record = await run.record()
        assert (record.state, record.attempts[0].outcome) == (RunState.PENDING, AttemptOutcome.RELEASED)
        assert (record.due_at - datetime.now(UTC)).total_seconds() > 3500.0
