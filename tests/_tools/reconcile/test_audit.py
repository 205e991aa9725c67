"""Danger: nothing is in doubt, so finance gets an all-clear for a statement that pays a seller twice or not
at all. Or it gets an alarm for each fee, and stops reading them."""

from __future__ import annotations

import re
import sqlite3
import subprocess
import sys
import tracemalloc
from collections import Counter
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from support.earlier import let_pass
from support.outage import Outage
from support.released_builds import EIGHTH, environment_of
from support.terminal import Done, Terminal

from effectlog import Applied, Destination, RunFailed, RunHeld, durable_task, effect, operation_id
from effectlog._tools.reconcile import audit, reconcile
from effectlog.store.sql import row_mapping

BANK = Destination("bank", on_repeat="ignores", settle=0)
HEADER = "id,reference,amount,status,text"
MATCH = "--match", "cents=amount*-100"
HOUR = 3600
IDS: dict[int, str] = {}
REQUESTS = Counter[int]()
LOST, DECLINED = 900, 901


@effect(key="reclaim", name="audit.reclaim", in_doubt="hold")
def reclaim(seller: int, cents: int) -> None:
    pass


@effect(key="pay:{seller}", name="audit.pay", destination=BANK, in_doubt="hold", undo=reclaim)
def pay(seller: int, cents: int) -> str:
    IDS[seller] = operation_id()
    REQUESTS[seller] += 1
    if seller == LOST:
        raise TimeoutError
    return f"tr_{seller}"


@effect(key="advice", name="audit.advise", destination=BANK, in_doubt="hold")
def advise() -> None:
    """The bank mails the seller, which no statement lists."""


@durable_task(name="audit.payout", key="{month}:seller-{seller}", retry="caller")
def payout(seller: int, month: str = "nov") -> None:
    pay(seller, 1000 + seller)
    if seller == DECLINED:
        raise LookupError
    if seller % 10 == 0:
        advise()


class Finance:
    """A store whose payouts were made three hours ago."""

    def __init__(self, folder: Path, sellers: Any, store: str | None = None) -> None:
        self.shell, self.ids, self.runs = Terminal(folder, store), {}, {}
        self.pay(sellers)

    def pay(self, sellers: Any, hours_ago: float = 3) -> None:
        with self.shell.log() as log:
            for seller in sellers:
                with suppress(RunHeld, RunFailed):
                    log.sync.run(payout, seller)
                self.ids[seller] = IDS[seller]
            self.runs = {run.idempotency_key: run.id for run in log.sync.list_runs(limit=1000)}
        let_pass(self.shell.store, hours_ago * HOUR)

    def line(self, seller: int, **changes: str) -> str:
        cells = {"id": f"tr_{seller}", "reference": self.ids[seller], "amount": f"{-10 - seller / 100:.2f}"}
        return ",".join((cells | {"status": "paid", "text": f"Seller {seller}"} | changes).values())

    def lines(self, *without: int) -> list[str]:
        return [self.line(seller) for seller in self.ids if seller not in without]

    def save(self, lines: list[str], name: str) -> tuple[str, str]:
        (path := self.shell.folder / name).write_text("\n".join([HEADER, *lines, ""]), encoding="utf-8")
        return "--csv", str(path)

    def run(self, lines: list[str], *options: str) -> Done:
        usual = "--id-column", "reference", "--by", "ann", *self.save(lines, "bank.csv")
        status = () if "--any-status" in options else ("--where", "status=paid")
        which = () if "--effect" in options else ("--destination", "bank")
        return self.shell.inside("reconcile", *usual, *status, *which, *options)

    def audit(self, lines: list[str], *options: str) -> dict[str, list[int]]:
        """Return the sellers of each list that isn't empty, and check the exit status against them."""
        done = self.run(lines, *options, "--json")
        assert done.out, done.err
        found = {
            part: [int(one["effect"][4:]) for one in done.json[part]]
            for part in ("paid_twice", "missing", "unclear")
            if done.json[part]
        }
        assert done.code == bool(found.keys() - {"unclear"})
        return found


def period(since: float = 9, until: float = 0) -> tuple[str, ...]:
    """From and until these many hours ago."""
    first, last = (str(datetime.now(UTC) - timedelta(hours=hours)) for hours in (since, until))
    return "--complete-from", first, "--complete-until", last


@pytest.fixture(scope="module")
def finance(tmp_path_factory: pytest.TempPathFactory) -> Finance:
    """Shared: an audit changes nothing."""
    return Finance(tmp_path_factory.mktemp("audit"), range(12))


@pytest.mark.slow
def test_of_300_payouts_the_doubled_and_the_missing_one_are_reported(each_store: str, tmp_path: Path) -> None:
    finance = Finance(tmp_path, range(300), each_store)
    lines = [*finance.lines(170), finance.line(41, id="tr_again")]
    for options in ((), period(), (*period(), *MATCH, "--value-column", "id")):
        assert finance.audit(finance.lines(), *options) == {}
        assert finance.audit(lines, *options) == {"paid_twice": [41], "missing": [170]}
    done = finance.shell(
        "reconcile", "--effect=pay", "--csv=bank.csv", "--id-column=reference", "--any-status", "--by=ann"
    )
    assert done.code == 1
    twice, missing = (finance.runs[f"nov:seller-{seller}"] for seller in (41, 170))
    assert f"pay:41 of run {twice} (key 'nov:seller-41'): lines 43, 301 are payments" in done.out
    assert f"pay:170 of run {missing} (key 'nov:seller-170'): it completed" in done.out
    (entry,) = finance.run(lines, "--json").json["missing"]
    assert (entry["run"], entry["run_key"]) == (missing, "nov:seller-170")


def test_the_advice_for_a_missing_payment_works(tmp_path: Path) -> None:
    finance = Finance(tmp_path, range(5))
    said = finance.run(finance.lines(2)).out
    assert "add that export with another --csv" in said
    assert finance.audit(finance.lines(2), *finance.save([finance.line(2)], "later.csv")) == {}
    assert "start a new run with a new key: the old run would only replay" in said
    assert "A new run also repeats the task's other effects" in said
    REQUESTS.clear()
    with finance.shell.log() as log:
        log.sync.run(payout, 2)
        assert REQUESTS == {}
        log.sync.run(payout, 2, "nov-again")
    assert REQUESTS == {2: 1}


ROUTINE = {
    "a fee, by its status": ({"amount": "-0.20", "status": "fee"}, ()),
    "a fee, by its text": ({"amount": "-0.20", "text": "Transfer fee"}, ()),
    "a fee, by its amount": ({"amount": "-0.20"}, MATCH),
    "a failed try": ({"status": "failed"}, ("--any-status",)),
    "a step": ({"status": "sent"}, ("--any-status", "--step", "status=sent")),
}


@pytest.mark.parametrize("form", ROUTINE)
def test_a_routine_line_with_the_same_reference_is_no_alarm(finance: Finance, form: str) -> None:
    changes, options = ROUTINE[form]
    extra = finance.line(5, **{"id": "x"} | changes)
    assert finance.audit([extra, *finance.lines()], *options) == {}
    doubled = [extra, *finance.lines(), finance.line(5, id="tr_again")]
    assert finance.audit(doubled, *options) == {"paid_twice": [5]}


@pytest.mark.parametrize("options", [("--any-status",), MATCH])
@pytest.mark.parametrize("changes", [{"amount": "10.05"}, {"status": "reversed"}, {"text": "Rückbuchung"}])
def test_a_return_is_named_but_is_no_second_payment(finance: Finance, changes: Any, options: Any) -> None:
    assert finance.audit([*finance.lines(), finance.line(5, id="x", **changes)], *options) == {"unclear": [5]}


def test_the_advice_for_a_fee_that_looks_like_a_payment_works(finance: Finance) -> None:
    lines = [*finance.lines(), finance.line(5, id="x", amount="-0.20")]
    assert "exclude it with --where or --match" in finance.run(lines).out
    assert finance.audit(lines, *MATCH) == {}


def test_overlapping_exports_pay_nobody_twice(finance: Finance) -> None:
    first, second = finance.lines()[:8], finance.lines()[6:]
    assert finance.audit([*first, HEADER, *second]) == {}
    assert "give each its own --csv" in finance.run([*first, *second]).out
    assert finance.audit(first, *finance.save(second, "second.csv")) == {}


@pytest.mark.parametrize(
    ("changes", "part"),
    [
        ({"status": "failed"}, "missing"),
        ({"status": "pending"}, "missing"),
        ({"status": "refunded"}, "unclear"),
        ({"amount": "-0.20"}, "unclear"),
    ],
)
def test_a_line_that_is_not_the_payment_confirms_nothing(finance: Finance, changes: Any, part: str) -> None:
    assert finance.audit([*finance.lines(5), finance.line(5, **changes)], *MATCH) == {part: [5]}


def test_a_lone_failed_line_is_named_under_any_status(finance: Finance) -> None:
    lines = [*finance.lines(5), finance.line(5, status="failed")]
    assert finance.audit(lines, "--any-status") == {"unclear": [5]}


def test_effects_that_no_statement_lists_are_not_missing(finance: Finance) -> None:
    done = finance.run([*finance.lines(), "x,rent,-5.00,paid,"], *period(), "--match", "euros=amount")
    assert done.code == 0
    assert "Not checked: 2 calls of audit.advise at bank, because the file has none" in done.out
    assert "Not checked: 1 line without the id of a selected effect" in done.out
    assert "Not checked: --match euros=amount" in done.out
    assert len(finance.run(finance.lines(), *period(), "--effect", "advise", "--json").json["missing"]) == 2


@pytest.mark.parametrize(
    ("hours", "found"),
    [((9, 1.9), {"missing": [5]}), ((9, 2.1), {"unclear": [5]}), ((9, 4), {}), ((2, 0), {})],
)
def test_only_a_payment_before_the_periods_last_hour_is_missing(
    tmp_path: Path, hours: tuple[float, float], found: Any
) -> None:
    finance = Finance(tmp_path, range(4, 7))
    assert finance.audit(finance.lines(5), *period(*hours)) == found


def test_without_a_period_it_says_what_lies_outside_the_file(finance: Finance) -> None:
    lines = finance.lines(0, 11)
    done = finance.run(lines)
    assert done.code == 0
    assert re.search("Not checked: payments before the file's first .* --complete-from", done.out)
    assert finance.audit(lines, *period()) == {"missing": [0, 11]}


def test_a_file_that_ends_amid_the_payments_excuses_only_those_after_its_last(finance: Finance) -> None:
    assert finance.audit(finance.lines(7, 10, 11)) == {"missing": [7], "unclear": [10, 11]}


def test_a_file_that_lacks_most_of_a_batch_is_no_all_clear(finance: Finance) -> None:
    assert finance.audit(finance.lines()[::5]) == {"missing": [1, 2, 3, 4, 6, 7, 8, 9], "unclear": [11]}


@pytest.mark.parametrize(
    ("changes", "options"),
    [
        ({}, ("--value-column", "id")),
        ({"id": "x", "text": "SEPA Credit Transfer"}, ()),
        ({"id": "x", "text": "Seller 5 incl. fee"}, MATCH),
    ],
    ids=["an exact copy", "a credit transfer", "the whole amount, with a fee's word"],
)
def test_a_second_payment_is_not_taken_for_routine(finance: Finance, changes: Any, options: Any) -> None:
    assert finance.audit([*finance.lines(), finance.line(5, **changes)], *options) == {"paid_twice": [5]}


@pytest.mark.parametrize("most", [0, 1000], ids=["a large file", "a small file"])
def test_a_line_about_last_month_does_not_widen_the_period(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, most: int
) -> None:
    monkeypatch.setattr(reconcile, "_MOST_STARTS", most)
    finance = Finance(tmp_path, range(4))
    finance.pay([], 30 * 24)
    finance.pay(range(4, 10))
    assert finance.audit([finance.line(0, amount="10.00"), *finance.lines(0, 1, 2, 3, 7)]) == {"missing": [7]}


def test_a_payment_that_a_person_confirmed_after_the_period_is_audited(tmp_path: Path) -> None:
    finance = Finance(tmp_path, [1, LOST])
    with finance.shell.log() as log:
        log.sync.resolve(operation_id=finance.ids[LOST], answer=Applied("tr_900"), by="ann")
    assert finance.audit(finance.lines(LOST), *period(9, 1)) == {"missing": [LOST]}


def test_an_undone_payment_may_be_absent_or_returned(tmp_path: Path) -> None:
    finance = Finance(tmp_path, [1, DECLINED])
    assert finance.audit(finance.lines(DECLINED), *period()) == {"missing": [DECLINED]}
    assert finance.shell.inside("undo", finance.runs["nov:seller-901"], "--by", "ann").code == 0
    assert finance.audit(finance.lines(DECLINED), *period()) == {}
    assert finance.audit([*finance.lines(), finance.line(DECLINED, id="x", amount="19.01")]) == {}


def test_the_lines_of_purged_runs_are_stated_as_not_checked(tmp_path: Path) -> None:
    finance = Finance(tmp_path, range(3))
    assert finance.shell.inside("purge", "--older-than", "1h").code == 0
    finance.pay([3])
    assert "Not checked: 3 lines without the id of a selected effect" in finance.run(finance.lines()).out


def test_recording_answers_reports_the_findings_too(tmp_path: Path) -> None:
    finance, value = Finance(tmp_path, [1, 2, 3, LOST]), ("--value-column", "id")
    lines = [*finance.lines(2), finance.line(1, id="tr_again")]
    plan = finance.run(lines, *value, *period(), "--json").json
    assert plan["applied"][0]["run_key"] == "nov:seller-900"
    assert "(key 'nov:seller-900'): line 4, and the result is" in finance.run(lines, *value).out
    done = finance.run(lines, *value, *period(), "--apply", plan["plan"])
    assert done.code == 1
    assert re.search(r"(?s)1 paid twice:.*1 recorded as completed, .*recorded: 1 applied", done.out)


def test_a_doubt_that_was_paid_twice_is_reported(tmp_path: Path) -> None:
    finance = Finance(tmp_path, [LOST])
    assert finance.audit([finance.line(LOST), finance.line(LOST, id="x")]) == {"paid_twice": [LOST]}


def test_a_statement_without_any_operation_id_says_so_once(tmp_path: Path, finance: Finance) -> None:
    done = Outage(tmp_path).run("id,reference,amount,status\ntr_2,Invoice 2,123450,paid\n")
    assert (done.code, done.out.count("No line of the file has the operation id")) == (0, 1)
    assert "7 left as they are" in done.out
    assert "not in the file" not in done.out
    done = finance.run(["tr_1,Seller 1,-10.01,paid,"], *period())
    assert (done.code, "of run" in done.out) == (1, False)
    assert "lacks every payment" in done.out


def test_a_long_list_is_cut_and_counted(finance: Finance, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit, "MOST_NAMED", 3)
    found = finance.run([finance.line(0)], *period(), "--json").json
    assert len(found["missing"]) == 3
    assert "only the first 3 of 11 effects that are missing are named" in found["not_checked"]


def with_copies(finance: Finance, count: int) -> None:
    """Add as many payments of a day earlier."""
    with closing(sqlite3.connect(finance.shell.store)) as store, store:
        store.execute(
            "CREATE TEMP TABLE copies AS WITH RECURSIVE s(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s"
            f" WHERE n < {count}) SELECT e.* FROM s, effectlog_effects AS e WHERE effect_key = 'pay:1'"
        )
        store.execute(
            "UPDATE copies SET effect_key = hex(randomblob(8)), operation_id = lower(hex(randomblob(18))),"
            " started_at = started_at - 86400, finished_at = finished_at - 86400"
        )
        store.execute("INSERT INTO effectlog_effects SELECT * FROM copies")


def test_a_small_statement_loads_only_its_own_effects(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    finance, loaded, load = Finance(tmp_path, [1, 2, LOST]), [], row_mapping.effect_from
    with_copies(finance, 2000)
    monkeypatch.setattr(row_mapping, "effect_from", lambda row: loaded.append(row) or load(row))
    assert finance.audit(finance.lines(), *MATCH) == {}
    assert len(loaded) < 20


@pytest.mark.slow
def test_memory_does_not_grow_with_the_period(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reconcile, "_PAGE", 200)
    monkeypatch.setattr(audit, "MOST_NAMED", 3)
    finance = Finance(tmp_path, [1])

    def peak(more: int) -> int:
        with_copies(finance, more)
        tracemalloc.start()
        try:
            assert finance.run(finance.lines(), *period(48)).code == 1
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    small = peak(1000)
    assert peak(5000) < 2 * small  # The peak counts every thread of the process, so it varies by a third.


# --- A key that is a (str, Enum) ----------------------------------------------------------------------------

OLD_SHOP = """
import contextlib, enum, sys
from effectlog import Destination, EffectLog, NotApplied, RunHeld, durable_task, effect, operation_id

class Way(str, enum.Enum):
    CARD = "card"

errors, held = int(sys.argv[1]), "held" in sys.argv
BANK = Destination("bank", key_field="Key", retention=3600, settle=0)

@effect(key=lambda card: Way.CARD, destination=BANK, **({"in_doubt": "hold"} if held else {}))
def pay(card):
    print(operation_id())
    if number < errors:
        raise TimeoutError

@durable_task(key="order", retry="caller", ignore=[] if held else ["card"])
def order(card):
    pay(card)

with EffectLog("orders.db") as log:
    for number in range(2):
        with contextlib.suppress(Exception):
            order("visa")
        if held and not number:
            (run,) = log.sync.list_runs()
            log.sync.resolve(run.id, "card", answer=NotApplied(new_operation=True), by="ann")
"""


def sent_by_0_6(folder: Path, *words: str) -> list[str]:
    """Return the two operation ids of one effect."""
    (folder / "shop.py").write_text(OLD_SHOP)
    command = [sys.executable, "shop.py", *words]
    done = subprocess.run(command, cwd=folder, env=environment_of(EIGHTH), capture_output=True, check=True)
    ids = done.stdout.decode().split()
    assert len(set(ids)) == 2
    return ids


@pytest.mark.slow
@pytest.mark.parametrize("errors", ["1", "2"], ids=["completed", "in doubt"])
def test_the_id_that_0_6_replaced_for_an_enum_key_is_found(tmp_path: Path, errors: str) -> None:
    lines = [f"tr_{n},{one},-5.00,paid," for n, one in enumerate(sent_by_0_6(tmp_path, errors))]
    finance = Finance(tmp_path, [])
    done = finance.run(lines, "--json")
    assert (done.code, [one["effect"] for one in done.json["paid_twice"]]) == (1, ["card"])
    found = finance.run(lines[:1], *period(), "--json").json
    assert ([one["effect"] for one in found["unknown"]], found["missing"]) == (["card"], [])


@pytest.mark.slow
def test_a_doubt_whose_earlier_id_is_stored_nowhere_is_not_sent_again(tmp_path: Path) -> None:
    earlier, _ = sent_by_0_6(tmp_path, "2", "held")
    finance = Finance(tmp_path, [1])
    lines, time = [*finance.lines(), f"tr_0,{earlier},-5.00,paid,"], period()
    found = finance.run(lines, *time, "--checked", time[1], time[3], "--json").json
    assert found["not_applied"] == []
    assert "can't be computed because its key is an enum" in found["left"][0]["because"]
