"""Danger: a user does what a message says, and pays twice, ships unpaid, or gets nowhere.

Each row is an everyday situation. The user obeys one place, and the bank counts the requests.
"""

from __future__ import annotations

import dataclasses
import json
import logging
import re
import subprocess
import sys
import uuid
from dataclasses import dataclass, field

import advised_shop
import pytest
from advised_shop import SECRET, Shop, open_bank
from support.obedient_user import BareShell, User

from effectlog import EffectLog, EffectLogWarning, telemetry

pytestmark = [pytest.mark.framework, pytest.mark.slow]

PLACES = ("exception", "log", "runs", "show", "doubts", "doctor", "page")
SENDER, ASYNC = {"steps": "charge"}, {"is_async": True}
CALLER, IGNORE = {"retry": "caller"}, {"retry": "ignore"}
RESEND, CONTRACT, LOOK_UP = ({"policy": name} for name in ("resend", "contract", "look-up"))
REFUSED, RECEIPT_DOWN = {"receipt": "refused"}, {"receipt": "down"}
LOST, DROPPED = {"charge": "lost ok"}, {"charge": "dropped ok"}


@dataclass(frozen=True)
class Row:
    """``did``: the user's steps, apart from reading. ``sent``: requests and applied ones, as ``what=2/1``."""

    shop: dict
    trouble: dict
    did: str
    sent: str
    begin: str = "call"
    user: dict = field(default_factory=dict)
    is_incident: bool = True


def declined(shop: dict, did: str, sent: str, **more) -> Row:
    return Row(shop, {}, did, sent, user={"card": "expired"}, **{"is_incident": False} | more)


PAID, PAID_AT_SECOND = "charge=1/1 receipt=1/1", "charge=2/1 receipt=1/1"
TABLE = {
    # Declines
    "sender declined": declined(SENDER, "new key", "charge=2/1"),
    "order declined": declined(ASYNC | CALLER, "new key", PAID_AT_SECOND),
    "declined with ignore": declined(IGNORE, "call", PAID_AT_SECOND),
    "async sender declined with ignore": declined(SENDER | ASYNC | IGNORE, "call", "charge=2/1"),
    "inner task declined": declined({"inner": "charge"}, "new key", PAID_AT_SECOND),
    "decline translated": declined({"translates": True} | CALLER, "new key", PAID_AT_SECOND),
    "declined under undo": declined({"on_failure": "undo"}, "new key", PAID_AT_SECOND),
    "declined in a worker": declined({}, "new key", PAID_AT_SECOND, begin="worker", is_incident=True),
    "declined after a reservation": declined(
        {"steps": "reserve charge receipt"}, "by hand", "reserve=1/1 charge=1/0", is_incident=True
    ),
    "resend declined after a lost answer": Row(RESEND, {"charge": "lost refused"}, "by hand", "charge=2/1"),
    # A refused receipt
    "receipt refused": Row({}, REFUSED, "retry, call", "charge=1/1 receipt=1/0"),
    "receipt refused with caller": Row(ASYNC | CALLER, REFUSED, "retry, call", "charge=1/1 receipt=1/0"),
    "receipt refused with ignore": Row(IGNORE, REFUSED, "call", "charge=1/1 receipt=1/0"),
    "receipt refused in a worker": Row({}, REFUSED, "retry, worker", "charge=1/1 receipt=1/0", "worker"),
    "receipt refused after an inner charge": Row(
        {"inner": "charge"}, REFUSED, "retry, call", "charge=1/1 receipt=1/0"
    ),
    # Outages and bugs
    "sender in an outage": Row(SENDER, {"charge": "down"}, "retry, call", "charge=4/1"),
    "sender in an outage with caller": Row(
        SENDER | CALLER, {"charge": "down"}, "call|retry, call", "charge=2/1"
    ),
    "receipt in an outage": Row(ASYNC, RECEIPT_DOWN, "retry, call", "charge=1/1 receipt=4/1"),
    "receipt in an outage with ignore": Row(IGNORE, RECEIPT_DOWN, "call", "charge=1/1 receipt=2/1"),
    "outage in a worker": Row(ASYNC, RECEIPT_DOWN, "retry, worker", "charge=1/1 receipt=4/1", "worker"),
    "inner task in an outage": Row(
        {"inner": "receipt"}, RECEIPT_DOWN, "retry, call|retry, retry, call", "charge=1/1 receipt=4/1"
    ),
    "plain inner task of a caller's task in an outage": Row(
        CALLER | {"inner": "receipt"},
        RECEIPT_DOWN,
        "retry, call|retry, retry, call",
        "charge=1/1 receipt=4/1",
    ),
    "inner task replaced by a fallback": Row(
        {"inner": "charge", "falls_back": True},
        {"charge": "down"},
        "leave",
        "charge=3/0 transfer=1/1 receipt=1/1",
    ),
    "bug after the charge": Row({"has_bug": True}, {}, "retry, call", PAID),
    # Lost answers
    "sender's answer lost under hold": Row(SENDER, LOST, "resolve, call", "charge=1/1"),
    "answer lost under hold": Row(ASYNC, LOST, "resolve, call", PAID),
    "request lost under hold": Row(IGNORE, DROPPED, "resolve, call", PAID_AT_SECOND),
    "answer lost in a worker": Row({}, LOST, "resolve, worker", PAID, "worker"),
    "inner task's answer lost": Row({"inner": "charge"}, LOST, "resolve, call", PAID),
    "sender's answer lost under resend": Row(
        SENDER | RESEND | CALLER, LOST, "resolve, retry, call", "charge=1/1"
    ),
    "answer lost under resend": Row(RESEND | IGNORE, LOST, "resolve, call", PAID),
    "request lost under resend": Row(RESEND | CALLER, DROPPED, "resolve, retry, call", PAID_AT_SECOND),
    "answer lost under a contract": Row(CONTRACT | CALLER, LOST, "call|retry, call", PAID_AT_SECOND),
    "all answers lost under a contract": Row(
        CONTRACT, {"charge": "lost"}, "retry, call", "charge=4/1 receipt=1/1"
    ),
    "answer lost under a look-up": Row(LOOK_UP | CALLER, LOST, "", PAID, is_incident=False),
    # Kills
    "sender killed under hold": Row(SENDER, LOST, "resolve, call", "charge=1/1", "kill"),
    "killed under hold with ignore": Row(ASYNC | IGNORE, DROPPED, "resolve, call", PAID_AT_SECOND, "kill"),
    "killed under resend": Row(RESEND, LOST, "resolve, call", PAID, "kill"),
    "killed under a contract": Row(CONTRACT, LOST, "call", PAID_AT_SECOND, "kill"),
    "sender killed under a look-up": Row(SENDER | LOOK_UP, LOST, "call", "charge=1/1", "kill"),
    "killed under a look-up": Row(ASYNC | LOOK_UP, DROPPED, "call", PAID_AT_SECOND, "kill"),
    # Conflicts
    "another card after a refused receipt": Row(
        {}, REFUSED, "retry, call", "charge=1/1 receipt=1/0", "two cards"
    ),
    "another card after a payment": Row({}, {}, "", PAID, "two cards", is_incident=False),
    "another card meets a doubt": Row(RESEND | IGNORE, LOST, "resolve, call", PAID, "two cards"),
    # Runs that are gone
    "repeat of a purged run": Row({}, {}, "", PAID, "purge", is_incident=False),
    "repeat of an erased half-done run": Row(
        {}, REFUSED, "", "charge=1/1 receipt=1/0", "erase", is_incident=False
    ),
    # Workers
    "no worker": Row({}, {}, "worker", PAID, "enqueue"),
    "renamed after a kill": Row(CONTRACT, LOST, "call", PAID_AT_SECOND, "kill and rename"),
    # Undo and on_dead=
    "undone": Row({"on_failure": "undo"}, REFUSED, "", "charge=1/1 receipt=1/0 refund=1/1"),
    "undo in an outage": Row(
        {"on_failure": "undo"},
        REFUSED | {"refund": "down"},
        "retry, worker",
        "charge=1/1 receipt=1/0 refund=4/1",
    ),
    "refunded by on_dead": Row(
        {"on_failure": "refund"}, RECEIPT_DOWN, "leave", "charge=1/1 receipt=3/0 refund=1/1", "worker"
    ),
    "inner task of a refunded order": Row(
        {"on_failure": "refund", "inner": "receipt"},
        RECEIPT_DOWN,
        "leave",
        "charge=1/1 receipt=3/0 refund=1/1",
        "worker",
    ),
    # Approvals
    "approved": Row({"approval": "charge"}, {}, "approve, call", PAID),
    "rejected after the charge": Row(
        ASYNC | {"approval": "receipt"}, {}, "reject, call, by hand", "charge=1/1", user={"approves": False}
    ),
}


def begin(user: User, how: str) -> None:
    """Bring the situation about."""
    if how.startswith("kill"):
        shop = json.dumps(dataclasses.asdict(user.shop) | {"dies": True})
        assert (
            subprocess.run([sys.executable, advised_shop.__file__, user.store, shop], check=False).returncode
            == 9
        )
        user.shop.suffix = "_renamed" * how.endswith("rename")
    elif how in ("worker", "enqueue"):
        user.enqueue()
        if how == "worker":
            user.work()
            try:
                user.log.sync.find_run(user.deploy(), f"{SECRET}:A-1").result()
            except Exception as error:
                user.error = str(error)
    else:
        user.call()
    if how == "two cards":
        user.card = "amex"
        user.call()
        user.card = "visa"
    elif how in ("purge", "erase"):
        purge = ("purge", "--older-than", "0s", "--keep-keys", "400d")
        user.command(*(purge if how == "purge" else ("erase", "--key", f"{SECRET}:A-1")), "--yes")
        assert "was purged" in user.call()


def read(user: User, where: str, lines: list[str]) -> str:
    """Return what the place says. A place that knows nothing of the situation leaves it to ``runs``."""
    # A person starts with the order's own run, unless only another one has stopped.
    stopped = [run.id for run in reversed(user.log.sync.list_runs()) if run.state != "succeeded"]
    if where == "exception":
        said = user.error
    elif where == "log":
        said = next(reversed(lines), "")
    elif where in ("show", "page"):
        said = stopped and (
            user.command("show", stopped[0])
            if where == "show"
            else user.banner(user.browse(f"/runs/{stopped[0]}"))
        )
    else:
        said = user.command(where)
        said = "" if said.startswith(("nothing is in doubt", "nothing needs a person")) else said
    return said or user.command("runs")


@pytest.fixture
def store(request: pytest.FixtureRequest, tmp_path) -> str:
    return (
        request.getfixturevalue("postgres_database")
        if request.param == "postgres"
        else str(tmp_path / "shop.db")
    )


def cases():
    """Each row meets each place on SQLite, and both settings on each store. The gate takes one a store."""
    for number, name in enumerate(TABLE):
        for store, turns in (("sqlite", range(len(PLACES))), ("postgres", (3, 4))):
            for turn in turns:
                where, keys = PLACES[(number + turn) % len(PLACES)], ("keys", "hidden")[(number + turn) % 2]
                marks = [pytest.mark.nightly] * (turn != turns[0]) + [pytest.mark.postgres] * (
                    store != "sqlite"
                )
                label = "-".join([name.replace(" ", "_").replace("'", ""), where, keys, store])
                yield pytest.param(TABLE[name], where, keys == "keys", store, marks=marks, id=label)


@pytest.fixture
def shows_keys(request: pytest.FixtureRequest):
    telemetry.configure(effect_keys=request.param)
    yield request.param
    telemetry.configure()


@pytest.mark.filterwarnings("ignore::effectlog.EffectLogWarning")
@pytest.mark.parametrize(
    ("row", "where", "shows_keys", "store"), [*cases()], indirect=["store", "shows_keys"]
)
def test_obeying_does_no_harm_and_leads_to_the_end(row, where, shows_keys, store, tmp_path, caplog) -> None:
    caplog.set_level(logging.WARNING, "effectlog")
    trouble = {what: ways.split() for what, ways in row.trouble.items()}
    with (
        open_bank(trouble, deduplicates=row.shop.get("policy") == "contract") as bank,
        EffectLog(store) as log,
    ):
        shop = Shop(f"advised_{uuid.uuid4().hex[:8]}", bank.server_port, **row.shop)
        user = User(log, store, tmp_path, shop, bank, **row.user)
        begin(user, row.begin)
        lines = [line for line in caplog.messages if ". " in line and row.begin != "erase"]
        assert BareShell(tmp_path).inside("doctor", "--store", store).code == row.is_incident

        user.obey(read(user, where, lines))

        assert ", ".join(
            one for one in user.did if not one.startswith(("show", "questions"))
        ) in row.did.split("|")
        assert {f"{what}={count}/{bank.applied[what]}" for what, count in bank.requests.items()} == {
            *row.sent.split()
        }
        if row.did.endswith(("call", "worker")) and not shop.on_failure:
            assert {run.state for run in log.sync.list_runs()} == {"succeeded"}
    if not shows_keys:
        assert SECRET not in caplog.text


@pytest.mark.parametrize(
    ("trouble", "sent"),
    [("lost ok", {"charge": 1}), ("down down down ok", {"charge": 4})],
    ids=["lost", "down"],
)
def test_a_key_declared_as_the_warning_says_leaves_each_call_one_request(tmp_path, trouble, sent) -> None:
    store = str(tmp_path / "shop.db")
    with open_bank({}, deduplicates=False) as bank, EffectLog(store) as log:
        shop = Shop(f"advised_{uuid.uuid4().hex[:8]}", bank.server_port, has_key=False, retry="default")
        user = User(log, store, tmp_path, dataclasses.replace(shop, **SENDER | RESEND), bank)
        with pytest.warns(EffectLogWarning, match="called as a plain function") as caught:
            user.call()
        user.obey(str(caught[0].message))
        bank.requests.clear()
        bank.trouble["charge"] = trouble.split()
        for _ in range(sent["charge"]):
            before = bank.requests["charge"]
            user.call()
            assert bank.requests["charge"] == before + 1
        assert (bank.requests, bool(user.error)) == (sent, trouble == "lost ok")


@pytest.mark.parametrize(
    ("shop", "trouble", "cause"),
    [
        (CALLER, "down", "effect 'charge:zq' raised advised_shop.DownError: 503 for the charge. Run "),
        ({}, "refused", "effect 'charge:zq' raised advised_shop.RefusedError: 402 for the charge. Run "),
        ({}, "lost", "effect 'charge:zq' raised TimeoutError and is in doubt, so run "),
        ({"approval": "charge"}, "ok", "effect 'charge:zq' waits for an approval, so run "),
    ],
)
def test_a_log_line_begins_with_the_cause_and_ends_with_the_exceptions_step(
    tmp_path, caplog, shop, trouble, cause
) -> None:
    store = str(tmp_path / "shop.db")
    with open_bank({"charge": [trouble]}, deduplicates=False) as bank, EffectLog(store) as log:
        user = User(
            log, store, tmp_path, Shop(f"advised_{uuid.uuid4().hex[:8]}", bank.server_port, **shop), bank
        )
        error = user.call()
    assert caplog.messages[-1].startswith(f"effectlog: {cause}")
    assert re.split(r"(?:dead letter|is held|for a decision)\. ", caplog.messages[-1])[1] in error
    assert ("is held for a decision" in caplog.messages[-1]) == (trouble == "lost"), "alerts search for it"
    assert error.startswith(cause) == ("is held" in error)
