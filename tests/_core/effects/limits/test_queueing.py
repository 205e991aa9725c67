"""Danger: after a standstill all go at once, somebody waits for ever, or a limit idles beside a queue.

The rules are played in simulated time: who is refused comes back at its place, as late as machines are.
"""

from __future__ import annotations

import heapq
import itertools
import random
from collections.abc import Callable

import pytest
from rate_app import most_within

from effectlog.store import commands as c
from effectlog.store.rules.rate_limits import count, dealt_at, note_outage, put_last_places, slow_down
from effectlog.store.working_set import WorkingSet

RATE, BURST = 100, 20
LIMIT = c.Limit("api", 1 / RATE, BURST, since=1.0)
START = 1e6
RANKS = {"high": 1, "later high": 1, "higher": 2, "highest": 3}
LATE = 0.05
"""Seconds that a request comes after its place at most."""


class Play:
    """Requests that wait for one limit, in simulated time."""

    def __init__(self) -> None:
        self.rows = WorkingSet(now=1e9, lease_now=START, lease_clock="boot")
        self.granted: list[tuple[float, str]] = []
        self.asked = 0
        self._random = random.Random(7)
        self._numbers = itertools.count()
        self._coming: list[tuple[float, int, str, int | None]] = []

    def add(self, who: str, requests: int, at: float = START) -> None:
        for _ in range(requests):
            heapq.heappush(self._coming, (at, next(self._numbers), who, None))

    def run(self, until: float = 1e9, *, stopped_from: float = 1e9, stopped_to: float = 0.0) -> None:
        """Play on. Nobody gets to ask between the two times: all processes stand still."""
        while self._coming and self._coming[0][0] <= until:
            at, number, who, lane = heapq.heappop(self._coming)
            now = max(at, self.rows.lease_now)
            self.rows.lease_now = max(now, stopped_to) if now >= stopped_from else now
            self.asked += 1
            limit = c.Limit(LIMIT.name, LIMIT.interval, LIMIT.burst, LIMIT.since, lane, RANKS.get(who, 0))
            turn = count(self.rows, limit, urgent=who == "resend")
            if turn is None:
                self.granted.append((self.rows.lease_now, who))
            else:
                back = self.rows.lease_now + turn.delay + self._random.random() * LATE
                heapq.heappush(self._coming, (back, number, who, turn.lane))

    def cancel(self, keep: Callable[[int], bool]) -> None:
        self._coming = [one for one in self._coming if keep(one[1])]
        heapq.heapify(self._coming)

    def deal(self) -> None:
        """What a worker does now and then, as stores do it."""
        interval = dealt_at(self.rows, c.DealPlaces(LIMIT.name))
        if interval:
            waiting = sorted(self._coming, key=lambda one: (one[3] or 0, one[0]))
            places = [self.rows.lease_now + interval * place for place in range(1, len(waiting) + 1)]
            self._coming = [(at, *one[1:]) for at, one in zip(places, waiting, strict=True)]
            last = {one[3]: one[0] - self.rows.lease_now + self.rows.now for one in self._coming}
            put_last_places(self.rows, c.DealPlaces(LIMIT.name), last.items())

    def times(self, who: str = "") -> list[float]:
        return [at for at, of in self.granted if who in ("", of)]

    def passed(self, who: str, since: float) -> int:
        """How many other requests went between this time and the last of these."""
        last = self.times(who)[-1]
        return sum(since <= at <= last and of != who for at, of in self.granted)

    def used(self) -> float:
        times = self.times()
        return (len(times) - BURST) / RATE / (times[-1] - times[0])


def test_a_long_queue_keeps_to_the_rate_and_uses_it() -> None:
    play = Play()
    play.add("new", 5000)
    play.run()
    assert len(play.granted) == 5000
    assert most_within(play.times(), 1.0) <= RATE + BURST
    assert play.used() > 0.95
    assert play.asked < 3 * 5000, "requests come back again and again"


def test_after_a_standstill_no_more_goes_than_at_any_other_time() -> None:
    play = Play()
    play.add("new", 8000)
    play.run(stopped_from=START + 10.0, stopped_to=START + 60.0)
    assert most_within(play.times(), 1.0) <= RATE + BURST
    assert len(play.granted) == 8000
    assert play.times()[-1] < START + 8000 / RATE + 50 + 5, "what came back late never caught up"


def test_resends_go_before_ten_thousand_new_requests() -> None:
    play = Play()
    play.add("new", 10_000)
    play.run(until=START + 1.0)
    play.add("resend", 1000, at=START + 1.0)
    play.run()
    assert play.times("resend")[-1] < START + 1 + 1000 / RATE + 2
    assert play.times("new")[-1] < START + 11_000 / RATE + 5
    assert most_within(play.times(), 1.0) <= RATE + BURST


def test_who_had_a_place_goes_before_who_comes_later() -> None:
    play = Play()
    play.add("first", 500)
    play.run(until=START + 0.5)
    play.add("second", 500, at=START + 0.5)
    play.run()
    assert play.times("first")[-1] < play.times("second")[BURST] + 0.5


def test_a_limit_does_not_stand_idle_beside_a_queue_of_which_most_was_cancelled() -> None:
    play = Play()
    play.add("new", 6000)
    play.run(until=START + 0.1)
    play.cancel(lambda number: number > 5000)
    while len(play.granted) < 900 and play.rows.lease_now < START + 1000:
        play.run(until=play.rows.lease_now + 5)
        play.rows.lease_now += 5
        play.deal()
    assert play.rows.lease_now < START + 60, "the places of cancelled runs were waited for"
    assert most_within(play.times(), 1.0) <= RATE + BURST


def test_a_pause_holds_for_all_and_is_not_followed_by_a_rush() -> None:
    play = Play()
    play.add("new", 1000)
    play.run(until=START + 1.0)
    slow_down(play.rows, c.SlowDownAll(LIMIT.name, 30.0))
    slow_down(play.rows, c.SlowDownAll(LIMIT.name, 10.0))
    paused = play.rows.lease_now
    play.run()
    assert not [at for at in play.times() if paused < at < paused + 30]
    assert most_within(play.times(), 1.0) <= RATE + BURST


def test_a_clock_that_was_set_back_blocks_nobody_for_long() -> None:
    play = Play()
    play.add("new", 200)
    play.run()
    play.rows.lease_now -= 7200
    assert count(play.rows, LIMIT, urgent=True) is not None
    play.rows.lease_now += 2 * BURST / RATE
    play.deal()
    assert count(play.rows, LIMIT, urgent=False) is None


def test_a_reboot_begins_anew() -> None:
    play = Play()
    play.add("new", 200)
    play.run(until=START + 0.1)
    play.rows.lease_now, play.rows.lease_clock = 3.0, "another boot"
    assert count(play.rows, LIMIT, urgent=False) is None


def test_a_run_that_resumes_just_before_a_probe_keeps_its_turn() -> None:
    rows = Play().rows
    note_outage(rows, c.NoteOutage("bank", down=True))
    turns = [count(rows, c.Limit("bank"), urgent=True) for _ in range(4)]
    assert [turn.delay for turn in turns] == [5, 6, 7, 8]
    rows.lease_now += 4.5
    assert count(rows, c.Limit("bank", lane=turns[0].lane), urgent=True).delay == 0.5


@pytest.mark.parametrize("urgent", [1, 30, 500])
@pytest.mark.parametrize("standstill", [0.0, 5.0], ids=["steady", "bulk crowds the lane"])
def test_a_higher_priority_passes_the_backlog_within_the_rate(urgent: int, standstill: float) -> None:
    play, arrival = Play(), START + 1.1 + standstill
    play.add("new", 3000)
    play.add("high", urgent, at=arrival)
    play.run(stopped_from=START + 1, stopped_to=START + 1 + standstill)
    assert play.passed("high", arrival) <= BURST
    assert len(play.granted) == 3000 + urgent
    assert most_within(play.times(), 1.0) <= RATE + BURST


@pytest.mark.parametrize(
    ("backlog", "who", "seconds"),
    [("new", "high", 1), ("high", "higher", 2), ("higher", "highest", 5), ("high", "resend", 2)],
)
@pytest.mark.parametrize("pause", [0.0, 10.0])
def test_each_rank_passes_the_backlog_below_even_if_it_loses_its_slot(
    backlog: str, who: str, seconds: int, pause: float
) -> None:
    play = Play()
    play.add(backlog, 3000)
    play.add(who, 50, at=START + 1)
    play.run(until=START + 1)
    slow_down(play.rows, c.SlowDownAll(LIMIT.name, pause))
    play.run()
    assert play.passed(who, START + 1) < seconds * RATE
    assert not [at for at in play.times() if START + 1 < at < START + 1 + pause]
    assert most_within(play.times(), 1.0) <= RATE + BURST


def test_a_backlog_of_the_higher_priority_keeps_its_order_and_uses_the_rate() -> None:
    play = Play()
    play.add("high", 2000)
    play.add("later high", 100, at=START + 5)
    play.run()
    assert play.times("high")[-1] < play.times("later high")[BURST] + 0.5
    assert play.used() > 0.95


def test_an_urgent_run_leaves_the_probes_to_others_but_goes_first_after_the_outage() -> None:
    rows = Play().rows
    note_outage(rows, c.NoteOutage("bank", down=True))
    turns = [count(rows, c.Limit("bank", rank=rank), urgent=False) for rank in (0, 0, 1, 2)]
    assert [(turn.delay, turn.lane) for turn in turns] == [(5, 2), (6, 2), (7, 1), (8, 0)]
