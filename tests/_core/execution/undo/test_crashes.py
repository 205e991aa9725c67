"""Danger: after a crash, something is undone twice, in the wrong order, not at all, or without having
happened."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
from support.forked import outcome
from support.on_each_store import reached
from support.platforms import KILLED

from effectlog import (
    Applied,
    EffectLog,
    EffectLogError,
    NotApplied,
    Retry,
    Run,
    RunFailed,
    RunHeld,
    RunState,
    durable_task,
    effect,
    signal,
)
from effectlog.testing.crash_points import Boundary, kill_this_process, stopping
from effectlog.testing.crash_rounds import File, Place

pytestmark = pytest.mark.filterwarnings("ignore::effectlog.EffectLogWarning")


class SoldOutError(Exception):
    pass


# --- The destination -----------------------------------------------------------------------------
# It is a file, so that it outlives a killed process. Only a resent booking is applied once.


def seen(ledger: str) -> list[str]:
    return Path(ledger).read_text(encoding="utf-8").splitlines()


def apply(ledger: str, line: str) -> None:
    with Path(ledger).open("a", encoding="utf-8") as file:
        file.write(f"{line}\n")


def truth(ledger: str, line: str) -> Applied | NotApplied:
    """Answer a person or a look-up. From then on, requests for the car are no longer lost."""
    if line == "car":
        Path(f"{ledger}.asked").touch()
    if line not in seen(ledger):
        return NotApplied()
    return Applied(None if line.startswith("undo") else line.upper())


def request(ledger: str, what: str, fate: str, *, deduplicates: bool = False) -> str:
    if fate == "not applied" and not Path(f"{ledger}.asked").exists():
        raise ConnectionResetError("the request was lost")
    if fate in ("failed", "not applied"):
        raise SoldOutError(what)
    if not (deduplicates and what in seen(ledger)):
        apply(ledger, what)
    if fate == "applied":
        raise ConnectionResetError("the answer was lost")
    return what.upper()


# --- The trip ------------------------------------------------------------------------------------


@effect(key="cancel:{code}", in_doubt="hold")
async def cancel_booking(code: str, ledger: str, what: str) -> None:
    assert code == what.upper()
    apply(ledger, f"undo {what}")


@effect(key="{what}", in_doubt="hold", final=SoldOutError, undo=cancel_booking)
async def book(ledger: str, what: str, fate: str = "completed") -> str:
    return request(ledger, what, fate)


@effect(key="{what}", in_doubt="resend", final=SoldOutError, undo=cancel_booking)
async def book_again(ledger: str, what: str, fate: str) -> str:
    return request(ledger, what, fate, deduplicates=True)


async def look_up(ledger: str, what: str, _fate: str) -> Applied | NotApplied:
    return truth(ledger, what)


@effect(key="{what}", in_doubt=look_up, final=SoldOutError, undo=cancel_booking)
async def book_or_look_up(ledger: str, what: str, fate: str) -> str:
    return request(ledger, what, fate)


BOOK: dict[str, Any] = {"hold": book, "resend": book_again, "look-up": book_or_look_up}


@durable_task(name="crashes.trip", on_failure="undo", retry=Retry(delay=0, give_up_on=SoldOutError))
async def trip(ledger: str, policy: str, fate: str) -> None:
    await book(ledger, "flight")
    await book(ledger, "hotel")
    await BOOK[policy](ledger, "car", fate)
    raise SoldOutError("the tour")


# --- Rounds --------------------------------------------------------------------------------------


def place_of(store: str) -> Place:
    """All rounds of a test share one store, because making one takes longer than a round."""
    if not store.startswith("postgres"):
        return File(store)
    from effectlog.testing.crash_schemas import Schema

    return Schema(store, "effectlog")


def opened(store: Any) -> EffectLog:
    log = EffectLog(store, check_store=False)
    log._runtime = replace(log._runtime, longest_settle=0.0, patience=0.02)  # No request is in transit.
    return log


@dataclass(frozen=True)
class Round:
    """One trip, whose last booking has this policy for doubts and meets this fate."""

    place: Place
    ledger: str
    policy: str
    fate: str

    async def execute(self, store: Any) -> None:
        """Go on until the trip is undone. A person resolves each doubt by asking the destination."""
        keyed = trip.with_options(idempotency_key=self.ledger)
        async with asyncio.timeout(30), opened(store) as log:
            while True:
                with pytest.raises((RunFailed, RunHeld)) as raised:
                    await log.run(keyed, self.ledger, self.policy, self.fate)
                run_id = raised.value.run_id
                last, *_ = *await log.list_runs(parent_id=run_id), await (await log.get_run(run_id)).record()
                if last.state is RunState.SUCCEEDED:
                    return
                assert last.state is RunState.HELD, last
                (key,) = (one.key for one in last.effects if one.in_doubt)
                await log.resolve(last.id, key, truth(self.ledger, key.replace(":", " ")), by="ann")

    async def crash(self, boundary: Boundary) -> None:
        store = stopping(self.place.store(), boundary)
        with contextlib.suppress(EffectLogError):
            await self.execute(store)
        assert store.stopped, boundary

    async def kill(self, boundary: Boundary) -> None:
        code, _ = await asyncio.to_thread(outcome, self.execute_until_killed, boundary)
        assert code == KILLED, boundary

    def execute_until_killed(self, boundary: Boundary) -> None:
        asyncio.run(self.execute(stopping(self.place.store(), boundary, kill_this_process)))


async def play(store: str, folder: Path, policy: str, fate: str, *, kill: bool, every: int = 1) -> None:
    """Crash at each boundary, or at a sample. An odd ``every`` samples both sides of the records."""

    def new_round(number: int) -> Round:
        (ledger := folder / f"ledger-{number}").touch()
        return Round(place_of(store), str(ledger), policy, fate)

    booked = ["flight", "hotel", *(["car"] if fate in ("completed", "applied") else [])]
    expected = [*booked, *(f"undo {what}" for what in reversed(booked))]
    first = new_round(0)
    await first.execute(watched := stopping(first.place.store()))
    assert seen(first.ledger) == expected
    assert Boundary("after", "completed", "undo:flight", run="the undo") in watched.boundaries.passed
    boundaries = watched.boundaries.passed[every // 2 :: every]
    for number, boundary in enumerate(boundaries, 1):
        one = new_round(number)
        await (one.kill(boundary) if kill else one.crash(boundary))
        await one.execute(one.place.store())
        assert seen(one.ledger) == expected, boundary
    print(1 + len(boundaries), "rounds")  # Shown by ``pytest -rP``.


LAST_BOOKINGS = [
    ("hold", "completed"),
    ("hold", "failed"),
    *((policy, fate) for policy in BOOK for fate in ("applied", "not applied")),
]


@pytest.mark.parametrize("store", ["sqlite"], indirect=True)
@pytest.mark.parametrize(("policy", "fate"), LAST_BOOKINGS)
async def test_what_happened_is_undone_once_and_last_first_after_a_crash(
    store: str, tmp_path: Path, policy: str, fate: str
) -> None:
    await play(store, tmp_path, policy, fate, kill=False, every=9)


@pytest.mark.slow
async def test_what_happened_is_undone_once_after_a_real_kill(store: str, tmp_path: Path) -> None:
    await play(store, tmp_path, "hold", "applied", kill=True, every=9)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("kill", [False, True], ids=["crash", "kill"])
@pytest.mark.parametrize(("policy", "fate"), LAST_BOOKINGS)
async def test_what_happened_is_undone_once_after_a_crash_at_each_record_on_both_stores(
    store: str, tmp_path: Path, policy: str, fate: str, kill: bool
) -> None:
    await play(store, tmp_path, policy, fate, kill=kill)


# --- Cancelling with an undo ---------------------------------------------------------------------


@signal(key="go")
async def go() -> bool:
    raise NotImplementedError


@durable_task(name="crashes.waiting trip")
async def waiting_trip(ledger: str) -> None:
    await book(ledger, "flight")
    await book(ledger, "hotel")
    await go()


def cancel_until_killed(store: str, run_id: str, undo_begins: bool) -> None:
    undo = Run.undo

    async def die(run: Run[Any], *, by: str) -> None:
        if undo_begins:
            await undo(run, by=by)
        await kill_this_process()

    async def main() -> None:
        async with EffectLog(store) as log:
            await (await log.get_run(run_id)).cancel(undo=True, by="ann")

    pytest.MonkeyPatch().setattr(Run, "undo", die)
    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("undo_begins", [False, True], ids=["before the undo", "after it has begun"])
async def test_a_cancel_with_undo_that_was_killed_goes_on_when_called_again(
    log: EffectLog, store: str, tmp_path: Path, undo_begins: bool
) -> None:
    (tmp_path / "ledger").touch()
    ledger = str(tmp_path / "ledger")
    async with log.worker(tasks=[waiting_trip]):
        run = await log.enqueue(waiting_trip, ledger)
        await reached(run, "waiting")
    code, _ = await asyncio.to_thread(outcome, cancel_until_killed, store, run.id, undo_begins)
    assert code == KILLED
    assert (await run.record()).state is RunState.CANCELLED
    assert len(await log.list_runs(parent_id=run.id)) == undo_begins

    assert await run.cancel(undo=True, by="ann") is RunState.CANCELLED
    (child,) = await log.list_runs(parent_id=run.id)
    async with log.worker(tasks=[waiting_trip]):
        await (await log.get_run(child.id)).result(20)
    assert seen(ledger) == ["flight", "hotel", "undo hotel", "undo flight"]
