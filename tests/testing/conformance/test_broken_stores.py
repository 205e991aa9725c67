"""A check that passes a broken store is worse than none, so each missing guarantee is caught by its name."""

from __future__ import annotations

import pytest
from support import broken_stores
from support.dict_store import Database, DictStore

from effectlog.errors import StoreRefused
from effectlog.store import commands as c
from effectlog.store.probe import prove
from effectlog.testing.clock import MovableClock
from effectlog.testing.conformance import GUARANTEES, Report, check_store

MISSING = {
    broken_stores.ForgetsOwners: ["owner and lease are stored", "a live lease is respected"],
    broken_stores.SharesRunningRuns: ["a live lease is respected"],
    broken_stores.IgnoresFences: [
        "a stale fence starts no effect",
        "a stale fence ends nothing",
        "a stale fence creates no run",
    ],
    broken_stores.BuriesTheLiving: ["a live owner is not taken for dead"],
    broken_stores.ReusesFences: ["each claim has a higher fence"],
    broken_stores.RenewsLapsedLeases: ["an expired lease is not renewed"],
    broken_stores.NeverLapses: ["an expired lease starts no effect"],
    broken_stores.AcceptsUnseen: [
        "a request is not started on a row that its caller has not seen",
        "a request is not started over a decision that its caller has not seen",
    ],
    broken_stores.OverwritesResults: ["a completed result never changes"],
    broken_stores.DropsLateOutcomes: ["a late outcome settles the effect where nobody executes it"],
    broken_stores.KeepsTheFirstHorizon: [
        "a request that did nothing may be made again, and the horizon begins anew"
    ],
    broken_stores.EndsOverDoubt: [
        "a run does not end over an effect that waits for a decision",
        "an outcome after which nothing may be sent again holds the run, whatever the policy",
    ],
    broken_stores.SettlesUnderTheOwner: ["an effect is not settled while a live owner executes it"],
    broken_stores.ForgetsKeys: [
        "a known key returns the first run and its fingerprints, and creates nothing"
    ],
    broken_stores.ForgetsDeadLetters: ["the run for a dead letter is created with it, and once"],
    broken_stores.TicksForEverybody: [
        "a tick makes its run and moves the schedule on; whoever comes second is refused",
        "a tick that was decided on another expression is refused",
    ],
    broken_stores.ForgetsWhoWaits: [
        "a run that waits for others goes on once all of them have ended, however they ended",
        "an end in the batch of the park is not missed",
        "a run that is tried again is waited for again",
    ],
    broken_stores.PurgesDoubt: ["a run with an effect in doubt is never purged"],
    broken_stores.AppliesOneByOne: ["a batch is applied whole or not at all"],
    broken_stores.IgnoresLimits: [
        "a task's concurrency holds over all claimers and all its names",
        "one run a concurrency key is executed at a time, whatever its task is called",
        "suspects are claimed one at a time, and only where they are asked for",
    ],
    broken_stores.IgnoresRates: ["no more requests begin than the limit of their destination lets go"],
    broken_stores.ForgetsPausedLimits: ["an operator's pause stops every process, and only a resume ends it"],
    broken_stores.SkipsIdleLimits: [
        "an outage admits one probe after each pause, and all requests once it has ended"
    ],
    broken_stores.DropsRequestedPauses: [
        "neither a resume nor the end of an outage shortens a pause that the destination asked for"
    ],
    broken_stores.ParksAfterAResume: [
        "a resume wakes the runs that parked before it, in its batch or after it"
    ],
    broken_stores.ClaimsEarly: [
        "a run is not claimed before it is due",
        "a run that is not due is not claimed by its id either",
    ],
    broken_stores.KnowsTwoFilters: [
        "runs are found by key, correlation, parent and error, alone and together",
        "runs are found by when they were made",
    ],
    broken_stores.TakesPartsForPatterns: [
        "a store that lists names finds ids by their beginning and end, and every task"
    ],
    broken_stores.ForgetsTheSizeOfResults: [
        "a store that lists whole runs measures them, and reads them as it reads each one"
    ],
    broken_stores.ListsNewestDoubtsFirst: [
        "a store that lists doubts finds each effect without an outcome once, the oldest first"
    ],
    broken_stores.ListsNewOutcomesAlone: [
        "a store that lists outcomes finds each failure, and what was completed in a time, once"
    ],
    broken_stores.AsksNobody: [
        "an effect that needs an approval does not start without one, whatever the caller's code says",
    ],
    broken_stores.ForgetsUndos: [
        "the arguments of an undo are stored with a started record, and not without one",
        "an undo begins once, and its run is neither retried nor purged meanwhile",
    ],
    broken_stores.TellsEndsWithoutResults: [
        "a store that tells the end of a known key's run tells what a read would"
    ],
    broken_stores.ClaimsWithoutContext: [
        "a store that keeps context returns a run's carried values with every claim and read"
    ],
    broken_stores.KeepsOldErrorFields: [
        "a store that keeps context returns an error's fields with that error, and with no other"
    ],
    broken_stores.DropsTheFieldsOfEffects: [
        "a store that keeps context returns an error's fields with that error, and with no other"
    ],
    broken_stores.StopsAtStrangers: ["runs of other tasks are neither claimed nor in the way"],
}

NOT_OWNED = {
    broken_stores.ForgetsOwners: "owner and lease are stored",
    broken_stores.SharesRunningRuns: "a live lease is respected",
    broken_stores.IgnoresFences: "a stale fence is refused",
    broken_stores.ReusesFences: "a stale fence is refused",
}


async def _check(kind: type[DictStore], only: list[str] | None = None) -> Report:
    clock, database = MovableClock(), [Database()]

    async def open_store() -> DictStore:
        return kind(database, clock)

    report = await check_store(open_store, advance=clock.advance, only=only)
    assert only is not None or not database[0].runs, "the check left runs behind"
    assert only is not None or not database[0].limits, "the check left rate limits behind"
    return report


async def test_a_store_of_somebody_else_that_keeps_the_rules_passes() -> None:
    report = await _check(DictStore)
    report.raise_if_failed()
    assert len(report.passed) == len(GUARANTEES)
    await prove(DictStore([Database()]))


async def test_a_store_that_cannot_pause_gets_no_command_for_it_and_passes() -> None:
    class Earlier(DictStore):
        pauses_destinations = False

        def decide(self, db, working_set, command):
            assert not isinstance(command, c.KeepLimit | c.PauseLimit | c.NoteOutage)
            return super().decide(db, working_set, command)

    (await _check(Earlier, [one.name for one in GUARANTEES if one.topic == "limits"])).raise_if_failed()


class Distant(DictStore):
    """Each batch takes 0.4 s, which is longer than the check's first deadlines."""

    async def apply(self, commands):
        self.clock.advance(0.4)
        return await super().apply(commands)


async def test_a_slow_store_is_not_called_broken() -> None:
    (await _check(Distant)).raise_if_failed()


async def test_a_slow_store_that_is_broken_is_still_caught() -> None:
    class Both(Distant, broken_stores.ClaimsEarly):
        pass

    report = await _check(Both, ["a parked run has no owner, and is claimed once its time has come"])
    (failure,) = report.failed
    assert "claimed before the due time" in failure.reason


@pytest.mark.parametrize("kind", MISSING, ids=lambda kind: kind.__name__)
async def test_the_check_names_what_is_missing(kind: type[DictStore]) -> None:
    report = await _check(kind, MISSING[kind])
    assert [failure.name for failure in report.failed] == sorted(MISSING[kind], key=_place)
    assert all(failure.reason for failure in report.failed)


def _place(name: str) -> int:
    return [guarantee.name for guarantee in GUARANTEES].index(name)


@pytest.mark.parametrize("kind", NOT_OWNED, ids=lambda kind: kind.__name__)
async def test_a_store_that_does_not_enforce_ownership_is_refused_at_open(kind: type[DictStore]) -> None:
    with pytest.raises(StoreRefused) as refused:
        await prove(kind([Database()]))
    assert NOT_OWNED[kind] in str(refused.value)
    assert "check_store=False" in str(refused.value)
