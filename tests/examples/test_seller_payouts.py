"""Danger: the job that users copy from docs/guides/payouts.md pays a seller twice, or leaves one unpaid.

The example runs unchanged, in real workers. They share a moved clock with the bank, which counts payments.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import threading
from collections import Counter, defaultdict, deque
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import httpx
import pytest
from local_bank import Answer, Bank
from support import ROOT, peers
from support.mail_server import mail_server, reserved_port
from support.manual import read_page
from support.moved_time import DAY, HOUR, MINUTE, MovedTime
from support.polling import eventually_sync
from support.snippets import code_blocks
from support.terminal import Done, Terminal

from effectlog import ActionRefused, RunSummary

EXAMPLE = ROOT / "examples/seller_payouts.py"
PAGE = read_page("guides/payouts.md")
MONTH = "2020-11"
LARGE = 250_000

# The long lease keeps a jump of the clock from looking like a frozen worker.
WORKER = """
import threading
from pathlib import Path
import seller_payouts
from support.moved_time import DAY, MovedTime

with MovedTime("payouts.db", Path()).log(lease=30 * DAY) as log, log.sync.worker():
    threading.Event().wait()
"""


def iban(account: int) -> str:
    digits = f"37040044{account:010}"
    return f"DE{98 - int(digits + '131400') % 97:02}{digits}"


def mistyped(account: int) -> str:
    return iban(account)[:-1] + str((account + 1) % 10)


class BadBank(Bank):
    """Each of ``faults`` spoils the first transfer to one of the ``victims``, in the order of arrival.

    A fault says whether the transfer is "booked" or "dropped", and then how it ends: "502", or "silence"
    until the client gives up. "stall" is a silence that sets ``stalled``. None is no fault.
    """

    def __init__(self, clock: MovedTime) -> None:
        super().__init__(now=clock.wall)
        self.lag = 9 * MINUTE  # Just within the example's settle=.
        self.faults: deque[tuple[str, str] | None] = deque()
        self.victims: set[str] = set()
        self.spoiled: dict[str, tuple[str, str]] = {}
        """The fault of each IBAN that has had one."""
        self.search_is_down = False
        self.searches: defaultdict[str, list[Answer]] = defaultdict(list)
        self.statuses: Counter[int] = Counter()
        self.stalled, self.closing, self._turn = threading.Event(), threading.Event(), threading.Lock()

    def answer(self, method: str, url: str, body: bytes) -> Answer:
        with self._turn:
            answer, end = self._transfer(body) if method == "POST" else (self._read(url), None)
            self.statuses[answer[0]] += 1
        if end == "stall":
            self.stalled.set()
        if end in ("stall", "silence"):
            self.closing.wait()
        return (502, {"error": "bad gateway"}) if end else answer

    def _transfer(self, body: bytes) -> tuple[Answer, str | None]:
        to = re.search(r"DE\d+", body.decode())[0]
        is_next = bool(self.faults) and to in self.victims
        fault = self.faults[0] if is_next else None
        answer = (0, None) if fault and fault[0] == "dropped" else super().answer("POST", "/transfers", body)
        if not is_next or answer[0] == 429:
            return answer, None
        self.victims.remove(to)
        if self.faults.popleft():
            self.spoiled[to] = fault
        return answer, fault and fault[1]

    def _read(self, url: str) -> Answer:
        references = parse_qs(urlsplit(url).query).get("reference", [])
        # The body of this error looks like an empty search.
        answer = (503, []) if references and self.search_is_down else super().answer("GET", url, b"")
        for reference in references:
            self.searches[reference].append(answer)
        return answer

    def handle_error(self, request: object, address: object) -> None:
        if not isinstance(sys.exception(), ConnectionError):  # A client has given up, or was killed.
            super().handle_error(request, address)

    def paid(self) -> list[tuple[str, int]]:
        return sorted((one.iban, one.cents) for one in self.transfers)

    def paid_twice(self) -> list[int]:
        """Each seller has an amount of its own, which also exposes a second payment to another IBAN."""
        return [cents for cents, count in Counter(one.cents for one in self.transfers).items() if count > 1]


class Shop:
    """The example's folder, with its bank, its mail server and at most one worker."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder, self.stack = folder, stack
        shutil.copy(EXAMPLE, folder)
        self.clock = MovedTime(str(folder / "payouts.db"), folder)
        self.bank = stack.enter_context(peers.in_thread(BadBank(self.clock)))
        stack.callback(self.bank.closing.set)
        self.smtp_port = stack.enter_context(reserved_port())
        self.bank_url = f"http://127.0.0.1:{self.bank.server_port}"
        self.variables = {"BANK_URL": self.bank_url, "SMTP_PORT": str(self.smtp_port)}
        self.ibans: dict[str, str] = {}
        self.due: dict[str, int] = {}

    def open(self) -> None:
        self.save()
        self.log = self.stack.enter_context(self.clock.log()).sync
        self.start_worker()

    def save(self, **corrected: str) -> None:
        self.ibans |= corrected
        lines = ["[ibans]", *(f'{seller} = "{to}"' for seller, to in self.ibans.items())]
        lines += [f"[due.{MONTH}]", *(f"{seller} = {cents}" for seller, cents in self.due.items())]
        (new := self.folder / "sellers.new").write_text("\n".join(lines), encoding="utf-8")
        new.replace(self.folder / "sellers.toml")

    def start_worker(self) -> None:
        variables = os.environ | self.variables | {"PYTHONPATH": str(ROOT / "tests")}
        with (self.folder / "worker.log").open("a") as output:
            command = [sys.executable, "-c", WORKER]
            self.worker = subprocess.Popen(command, cwd=self.folder, env=variables, stderr=output)
        self.stack.callback(self.worker.wait)
        self.stack.callback(self.worker.kill)

    def kill_worker_in_the_stalled_request(self) -> None:
        assert self.bank.stalled.wait(100)
        self.worker.kill()
        self.worker.wait()
        self.bank.stalled.clear()

    def start_mail_server(self) -> None:
        self.inbox = self.stack.enter_context(mail_server(self.smtp_port)).mails["finance@example.com"]

    def mails(self, subject: str) -> list[str]:
        return [mail.get_content() for mail in self.inbox if mail["Subject"].startswith(subject)]

    def runs(self) -> list[RunSummary]:
        return self.log.list_runs(limit=1000, values=False)

    def unpaid(self) -> dict[str, str]:
        runs = (run for run in self.runs() if run.task == "payouts.pay" and run.state != "succeeded")
        return {run.idempotency_key.removeprefix(f"{MONTH}:"): run.state for run in runs}

    def run_of(self, seller: str):
        return self.log.find_run("payouts.pay", f"{MONTH}:{seller}")

    def _is_idle(self) -> bool:
        soon, runs = self.clock.wall() + 3, self.runs()  # A run that waits for the rate limit is busy too.
        ended = {run.id for run in runs if run.state.ended}
        return not any(
            run.state == "running"
            or run.due_at.timestamp() <= soon
            or (run.waiting and run.waiting.run_ids and ended.issuperset(run.waiting.run_ids))
            for run in runs
            if not run.state.settled
        )

    def let_pass(self, *steps: float) -> None:
        """Move the clock by each step, and let the worker do all that is due, before and after."""
        for seconds in (0, *steps):
            self.clock.advance(seconds)
            eventually_sync(self._is_idle, interval=0.25, timeout=200)

    def type(self, command: str) -> Done:
        name, *arguments = shlex.split(command)
        assert name == "effectlog"
        return Terminal(self.folder, self.clock.store)(*arguments, env=self.variables)

    def audit(self, statement: str) -> tuple[int, list[int]]:
        """Type the guide's command for a past month. Return its status, and its findings' counts by kind."""
        (self.folder / "statement.csv").write_text(statement, encoding="utf-8")
        command = re.search(r"effectlog reconcile .*", PAGE.replace("\\\n", ""))[0]
        period = re.search(r"`(--complete-from [^`]+)`", PAGE)[1]
        done = self.type(f"{command} {period.replace('2026', '2020').replace('2027', '2021')} --json")
        return done.code, [len(done.json[kind]) for kind in ("paid_twice", "missing", "unclear")]


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    with ExitStack() as stack:
        yield Shop(tmp_path, stack)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_each_of_300_sellers_is_paid_once_on_a_bad_day(shop: Shop) -> None:
    bank = shop.bank
    shop.ibans = {f"s{number}": iban(number) for number in range(297)}
    shop.due = {seller: 1000 + number for number, seller in enumerate(shop.ibans)}
    bank.victims = {*shop.ibans.values()}
    shop.ibans |= {"typo": mistyped(297), "closed": iban(298), "large": iban(299)}
    shop.due |= {"typo": 501, "closed": 502, "large": LARGE}
    bank.closed_accounts = {iban(298)}
    shop.clock.step_wall(datetime(2020, 12, 1, 5, tzinfo=UTC).timestamp() - shop.clock.wall())
    shop.start_mail_server()
    shop.open()

    # The schedule starts the batch. The worker dies after the bank has booked a transfer.
    eventually_sync(shop.log.list_schedules, interval=0.1)
    bank.faults += [None] * 40 + [("booked", "stall")]
    shop.clock.advance(HOUR)
    shop.kill_worker_in_the_stalled_request()

    # Another program uses up the rate limit. The next worker dies in a request that the bank drops.
    bank.rate, bank.statuses[429] = 2, 0
    bank.faults += [None] * 40 + [("dropped", "stall")]
    shop.start_worker()
    eventually_sync(lambda: bank.statuses[429] >= 3)
    bank.rate = 25
    shop.kill_worker_in_the_stalled_request()

    # Answers get lost, and the search doesn't show the booked transfers yet.
    lost = [(booking, end) for booking in ("booked", "dropped") for end in ("silence", "502")]
    bank.faults += [one for fault in lost * 5 for one in (fault, *[None] * 5)]
    shop.start_worker()
    eventually_sync(lambda: not bank.faults)
    shop.let_pass(3 * MINUTE)
    assert len(bank.spoiled) == 22
    assert bank.paid_twice() == []
    in_doubt = {seller for seller, to in shop.ibans.items() if to in bank.spoiled}
    assert in_doubt <= shop.unpaid().keys()
    booked = [one for one in bank.transfers if one.iban in bank.spoiled]
    assert len(booked) == 11

    # The search breaks for longer than the settle time. A seller whose transfer is booked changes the IBAN.
    bank.search_is_down, before = True, bank.paid()
    expected = shop.ibans | {"typo": iban(297), "closed": iban(1000)}
    moved = next(seller for seller, to in shop.ibans.items() if to == booked[-1].iban)
    shop.save(**{moved: iban(1001)})
    with pytest.raises(ActionRefused):
        shop.run_of(moved).retry()
    shop.let_pass(HOUR, HOUR)
    assert bank.paid_twice() == []
    assert all((200, []) in bank.searches[one.reference] for one in booked)
    assert all((503, []) in bank.searches[one.reference] for one in booked)
    assert bank.paid() == before

    # Once the search works, only three sellers need a person, and finance knows of the approval.
    bank.search_is_down = False
    shop.let_pass(HOUR, HOUR)
    assert bank.paid_twice() == []
    assert shop.unpaid() == {"typo": "failed", "closed": "failed", "large": "held"}
    large = shop.run_of("large")
    assert {text.split()[-1] for text in shop.mails("A payout waits")} == {large.id}
    assert not shop.mails("Payouts")
    shop.log.approve(large.id, "transfer:1", by="dana")
    shop.let_pass()
    (summary,) = shop.mails(f"Payouts for {MONTH}: 2 of 300 failed")
    assert re.findall(r"(?m)^(\w+): .*Refused: ([\w ]+)", summary) == [
        ("typo", "invalid IBAN"),
        ("closed", "account closed"),
    ]

    shop.save(typo=expected["typo"], closed=expected["closed"])
    for seller in ("typo", "closed"):
        shop.run_of(seller).retry()
    shop.let_pass()
    assert shop.unpaid() == {}
    assert len(bank.transfers) == 300
    assert bank.paid() == sorted((expected[seller], cents) for seller, cents in shop.due.items())

    # The audit accepts the statement, and finds each thing that the guide says.
    statement = httpx.get(f"{shop.bank_url}/statements/2020-12.csv").raise_for_status().text
    assert shop.audit(statement) == (0, [0, 0, 0])
    header, first, second, *rest = statement.splitlines(keepends=True)
    doubled = second.replace("tr_", "tr_again")
    assert shop.audit("".join([header, second, doubled, *rest])) == (1, [1, 1, 0])
    returned = first.replace("tr_", "tr_back").replace("booked", "returned")
    other_amount = re.sub(r",\d+\.\d\d,", ",1.00,", second)
    assert shop.audit("".join([header, first, returned, other_amount, *rest])) == (0, [0, 0, 2])
    assert "Warning" not in (shop.folder / "worker.log").read_text(encoding="utf-8")


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_search_that_stays_down_holds_the_runs_and_a_new_iban_pays_nobody_again(shop: Shop) -> None:
    bank = shop.bank
    shop.ibans, shop.due = {"ann": iban(1), "bob": iban(2)}, {"ann": 4500, "bob": 1999}
    bank.victims, bank.search_is_down = {iban(1), iban(2)}, True
    bank.faults += [("booked", "502"), ("dropped", "502")]
    shop.start_mail_server()
    shop.open()
    assert shop.type(f"""effectlog enqueue seller_payouts:pay_all '["{MONTH}"]'""").code == 0
    shop.let_pass()
    once = sorted((shop.ibans[seller], cents) for seller, cents in shop.due.items())
    shop.save(ann=iban(3), bob=iban(4))
    shop.let_pass(DAY / 2, DAY, HOUR)
    assert shop.unpaid() == {"ann": "held", "bob": "held"}
    told = {text.split()[-1] for text in shop.mails("A payout waits")}
    assert told == {shop.run_of(seller).id for seller in shop.due}
    assert shop.type(f"effectlog retry --key {MONTH}:ann").out == "0 runs retried\n"
    assert len(bank.transfers) == 1

    bank.search_is_down = False
    assert shop.type(re.search(r"`(effectlog ask [^`]+)`", PAGE)[1]).code == 0
    shop.let_pass(HOUR)
    assert (shop.unpaid(), bank.paid()) == ({}, once)
    assert len(shop.mails(f"Payouts for {MONTH}: 0 of 2 failed")) == 1


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_each_iban_needs_its_own_approval_and_the_summary_outlasts_a_mail_outage(shop: Shop) -> None:
    bank = shop.bank
    shop.ibans, shop.due = {"cy": mistyped(1), "dee": iban(2)}, {"cy": LARGE, "dee": 1999}
    bank.balance = 0
    shop.open()
    batch = f"""effectlog enqueue seller_payouts:pay_all '["{MONTH}"]'"""
    assert shop.type(batch).code == 0

    def approve(to: str) -> None:
        (question,) = eventually_sync(shop.log.list_questions, interval=0.1)
        assert to in question.text
        shop.log.approve(question.run_id, question.effect_key, by="dana")
        shop.let_pass(10 * MINUTE)

    approve(mistyped(1))
    assert (shop.unpaid(), bank.paid()) == ({"cy": "failed", "dee": "pending"}, [])
    bank.balance = 2 * LARGE
    shop.run_of("cy").retry()  # The IBAN is still the same, so nothing is sent.
    shop.let_pass(10 * MINUTE)
    assert (shop.unpaid(), bank.statuses[422]) == ({"cy": "failed"}, 1)

    shop.save(cy=iban(1))
    shop.run_of("cy").retry()
    approve(iban(1))
    shop.start_mail_server()
    assert shop.type(batch).code == 0
    shop.let_pass(10 * MINUTE)
    assert bank.paid() == sorted([(iban(1), LARGE), (iban(2), 1999)])
    assert (len(shop.mails("A payout waits")), len(shop.mails("Payouts"))) == (2, 1)
    assert {run.state for run in shop.runs()} == {"succeeded"}


@pytest.mark.slow
def test_a_rejected_payout_outlasts_the_guides_purge_and_is_paid_to_its_next_iban(shop: Shop) -> None:
    shop.ibans, shop.due = {"ann": iban(1), "cy": iban(2)}, {"ann": 4500, "cy": LARGE}
    shop.start_mail_server()
    shop.open()
    assert shop.type(f"""effectlog enqueue seller_payouts:pay_all '["{MONTH}"]'""").code == 0
    (question,) = eventually_sync(shop.log.list_questions, interval=0.1)
    shop.log.reject(question.run_id, question.effect_key, by="dana")
    shop.let_pass(MINUTE)
    assert len(shop.mails(f"Payouts for {MONTH}: 1 of 2 failed")) == 1

    options = re.search(r"`--older-than 90d (.*?)`", PAGE)[1]
    assert shop.type(f"effectlog purge --older-than 0s {options}").code == 0
    assert [run.idempotency_key for run in shop.runs()] == [f"{MONTH}:cy"]

    shop.save(cy=iban(3))
    shop.run_of("cy").retry()
    (question,) = eventually_sync(shop.log.list_questions, interval=0.1)
    shop.log.approve(question.run_id, question.effect_key, by="dana")
    shop.let_pass(MINUTE)
    assert (shop.unpaid(), shop.bank.paid()) == ({}, sorted([(iban(1), 4500), (iban(3), LARGE)]))


@pytest.mark.slow
def test_a_refused_run_that_is_closed_for_a_payment_by_hand_is_not_retried(shop: Shop) -> None:
    shop.ibans, shop.due = {"eve": mistyped(1)}, {"eve": 1999}
    shop.start_mail_server()
    shop.open()
    assert shop.type(f"""effectlog enqueue seller_payouts:pay_all '["{MONTH}"]'""").code == 0
    shop.let_pass()
    assert shop.mails("Payouts")
    assert shop.type(f"effectlog cancel --key {MONTH}:eve --state failed").code == 0
    shop.save(eve=iban(1))
    assert shop.type(f"effectlog retry --key {MONTH}:eve").out == "0 runs retried\n"
    assert (shop.unpaid(), shop.bank.paid()) == ({"eve": "cancelled"}, [])


@pytest.mark.parametrize(
    ("change", "status"),
    [
        ({"iban": mistyped(1)}, 422),
        ({"iban": iban(1).lower()}, 422),
        ({"iban": iban(2)}, 422),
        ({"cents": 0}, 422),
        ({"cents": 19.99}, 422),
        ({"reference": "x" * 141}, 422),
        ({"reference": "under_score"}, 422),
        ({"cents": 10**9}, 402),
    ],
)
def test_the_bank_books_a_repeat_again_and_a_refused_transfer_never(change: dict, status: int) -> None:
    order = {"iban": iban(1), "cents": 1999, "reference": "A-1"}
    with Bank(now=lambda: 0.0) as bank:
        bank.rate, bank.closed_accounts = 3, {iban(2)}
        bodies = [json.dumps(one).encode() for one in (order, order | change, order, order)]
        assert [bank.answer("POST", "/transfers", body)[0] for body in bodies] == [201, status, 201, 429]
        assert [one.reference for one in bank.transfers] == ["A-1", "A-1"]


def test_the_code_that_the_guide_explains_is_the_examples() -> None:
    excerpts = [part.strip() for block in code_blocks(PAGE, "py") for part in block.split("\n\n")]
    assert len(excerpts) >= 6
    assert [part for part in excerpts if part not in EXAMPLE.read_text(encoding="utf-8")] == []
