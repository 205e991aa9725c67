"""Danger: an example that somebody copies does not run, or counts something else than it says."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from effectlog.testing import crash_matrix

EXAMPLES = Path(__file__).parents[2] / "examples"

SAYS = {
    "agent_tools": [
        'Refund "1999" cents of "A-42"?',
        "  1999 cents of A-42 refunded",
        "You get your money back.",
        'Refund "1999" cents of "A-42"?',
        "We look into it.",
    ],
    "book_trip": [
        "  flight booked",
        "  hotel booked",
        "  hotel cancelled",
        "  flight cancelled",
        "first click: no car is left in Oslo",
        "second click: no car is left in Oslo",
        "still booked: nothing",
        "no retry: its undo has begun, so its recorded results no longer hold; enqueue it anew, under another key",
    ],
    "decorate_existing_functions": [
        "the first call was killed by signal 9, after the charge and before the mail",
        "the second call returned 'ch_A-42'",
        "the third call returned 'ch_A-42'",
        "attempts: 1 expired; 2 succeeded",
        "effect charge:A-42: 1 request, completed in attempt 1",
        "effect mail:A-42: 1 request, completed in attempt 2",
        "the outside world saw: ['charged A-42 1999', 'mailed A-42 ch_A-42']",
    ],
    "payment_stripe": [
        "worker A was killed after Stripe accepted: 1 request, 1 charge",
        "worker B returned 'pi_1': 2 requests, 1 charge",
        "keys that Stripe saw: 1",
        "a declined card is final: stripe._error.CardError, 1 attempt",
    ],
    "email_smtp": [
        "worker A was killed after the server accepted: 1 mail",
        "worker B sent nothing; the run is held for receipt:A-42",
        "looking for its Message-ID in the mailbox: found",
        "decided, and the run goes on: A-42 is done",
        "mails: 1, requests: 1",
    ],
    "email_http": [
        "worker A was killed after the provider accepted A-42",
        "worker B returned 'effect-1'",
        "the same attempt sent it again and returned 'effect-2'",
        "A-42: 2 requests, 1 key, 1 mail",
        "B-7: 2 requests, 1 key, 1 mail",
    ],
    "email_ses": [
        "worker A was killed after SES accepted: 1 mail",
        "worker B sent nothing; the run is held for receipt:A-42: 1 mail",
        "decided, and the run goes on with 'unknown id'",
        "mails: 1, requests: 1, decided by ann@example.com",
    ],
    "nightly_report": [
        "first report due: Sat 24 Oct 02:30 CEST",
        "mailed: Sat 24 Oct 02:30 CEST",
        "mailed: Sun 25 Oct 02:30 CEST",
        "mailed: Mon 26 Oct 02:30 CET",
        "mailed after four days without a worker: Fri 30 Oct 02:30 CET",
        "runs: 4, mails left over: 0",
    ],
    "order_reminder": [
        "  unwanted: refunded",
        "day 1",
        "  quick: parcel P-1 is on its way; the customer is told",
        "day 2",
        "day 3",
        "day 4",
        "  slow: parcel P-2 is on its way; the customer is told",
        "quick: P-1",
        "slow: P-2",
        "lost: cancelled",
        "unwanted: cancelled",
        "  lost: too late, the order is over",
    ],
    "pack_order": [
        "  lamp fetched",
        "  bulb fetched",
        "  cable fetched",
        "packed: lamp in a box, bulb in a box, cable in a box",
    ],
    "web_payment": [
        "server A was killed after Stripe accepted: 1 request, 1 charge",
        "the repeat, at server B: 200 pi_1",
        "once more: 200 pi_1",
        "Stripe saw 2 requests and made 1 charge",
        "another amount: 422 This Idempotency-Key was already used for a different request.",
        "another customer with that key: 200 pi_2",
        "a declined card: 402 Your card was declined.",
        "its repeat: 402 Your card was declined.",
        "an invalid amount: 400 Amount is too small.",
        "Stripe saw 5 requests and made 2 charges",
    ],
    "web_shop_story": [
        "A-1 ordered by two clicks: 1 run",
        "A-1 is {'state': 'succeeded', 'result': {'order': 'A-1', 'payment': 'effect-1'}}",
        "B-2, whose answer is lost, is {'state': 'held', 'result': None}",
        "the provider's webhook: 204",
        "B-2 is {'state': 'succeeded', 'result': {'order': 'B-2', 'payment': 'effect-2'}}",
        "the webhook once more: 204",
        "requests: 2, payments: 2",
    ],
}


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(SAYS))
def test_it_runs_from_a_clean_folder_and_counts_what_it_says(tmp_path: Path, name: str) -> None:
    done = subprocess.run(
        [sys.executable, "-W", "error", str(EXAMPLES / f"{name}.py")],
        cwd=tmp_path,
        env={**os.environ, "PYTHONWARNINGS": ""},
        capture_output=True,
        text=True,
        timeout=50,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    lines = done.stdout.splitlines()
    assert [line for line in lines if line in SAYS[name]] == SAYS[name], done.stdout + done.stderr
    assert "Traceback" not in done.stderr
    assert not list(tmp_path.iterdir()), "nothing is left behind"


def test_every_example_is_tried() -> None:
    assert {path.stem for path in EXAMPLES.glob("*.py")} == {*SAYS, "web_shop"}, (
        "the shop itself serves until it is stopped"
    )


@pytest.mark.slow
def test_an_agent_refunds_once_wherever_it_crashes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(str(EXAMPLES))
    from agent_tools import answer_customer

    report = crash_matrix(answer_customer, "Where is my parcel?")
    report.raise_if_unsafe()
    assert {result.effects["tool:1.0"].accepted for result in report.results} == {1}


@pytest.mark.slow
def test_who_is_on_call_finds_the_one_order_that_matters(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, str(EXAMPLES / "night")],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=110,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    told = dict(re.findall(r"^  (\w+) +(.+)$", done.stdout, re.MULTILINE))
    assert set(told) - {"alert"} == {"doctor", "doubts", "log", "trace", "page"}
    for source in ("doubts", "log", "trace", "page"):
        assert "charge:N-6" in told[source], done.stdout
        assert len(set(re.findall(r"charge:N-\d+", told[source]))) == 1, "and no other"
    assert "'effectlog doubts'" in told["doctor"]
    assert "doctor: ! destination bank is paused automatically" in done.stdout
    assert done.stdout.endswith("orders: 24, paid once: 24\n")
