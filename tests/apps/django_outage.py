"""The outbox in a provider's outage. ``tests/django/test_outage.py`` runs these in a process of their own.

An hour passes by moving the store's times back, while no run is being executed.
"""

import json
import re
import shlex
import smtplib
import sqlite3
import subprocess
import sys
import threading
import time
from collections import Counter
from contextlib import closing, contextmanager, nullcontext
from datetime import UTC, datetime
from email.message import EmailMessage
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import FunctionType

import django
import pytest
from django.conf import settings
from django.core.mail import send_mail
from django.test import override_settings
from django_outbox import SHOP, STORE, listening, mail, states, until, url

from effectlog import durable_task, effect
from effectlog.destinations import SMTP
from effectlog.django import get_log

PAGE = (Path(__file__).parents[2] / "docs/reference/outbox.md").read_text(encoding="utf-8")
POSTMARK = {"EMAIL_BACKEND": "anymail.backends.postmark.EmailBackend"}
HOUR = 3600
ACTIVE = ("pending", "waiting", "running")
TIMES = {
    "runs": "due_at",
    "effects": "first_wall",
    "limits": "full_at paused_until urgent_at again_at new_at down_since stopped_until asked_until",
    "attempts": "started_at ended_at",  # Last, as a worker locks them.
}


class Api(BaseHTTPRequestHandler):
    """Postmark. While it is "silent", it accepts every third mail and answers none.

    A "bad" recipient always gets a 500, and the answer for a "slow" one waits for ``release``.
    """

    def do_POST(self):
        api, to = self.server, json.loads(self.rfile.read(int(self.headers["Content-Length"])))["To"]
        with api.lock:
            api.requests.append(to)
            status = 500 if to.startswith("bad") else next(api.next_statuses, api.status)
            if status == 200 or (status == "silent" and len(api.requests) % 3 == 0):
                api.delivered[to] += 1
        if to.startswith("slow"):
            api.release.wait(60)
        if status == "silent":
            self.rfile.read()
            return
        self.send_response(200 if status == "page" else status)
        self.end_headers()
        accepted = {"ErrorCode": 0, "Message": "OK", "MessageID": "7", "To": to}
        self.wfile.write(json.dumps(accepted).encode() if status == 200 else b"<h1>Back soon</h1>")

    def log_message(self, *_):
        pass


@contextmanager
def serving():
    with ThreadingHTTPServer(("127.0.0.1", 0), Api) as api:
        api.lock, api.requests, api.delivered = threading.Lock(), [], Counter()
        api.status, api.next_statuses, api.url = 200, iter(()), f"http://127.0.0.1:{api.server_port}/"
        api.release = threading.Event()
        threading.Thread(target=api.serve_forever, args=(0.01,)).start()
        try:
            yield api
        finally:
            api.release.set()
            api.shutdown()


@pytest.fixture
def api():
    with serving() as api:
        options = {"POSTMARK_SERVER_TOKEN": "local", "POSTMARK_API_URL": api.url}
        with override_settings(EFFECTLOG=POSTMARK, ANYMAIL=options):
            yield api


@pytest.fixture(autouse=True)
def log(monkeypatch):
    # The short wait before a resend goes by the boot clock, which ``let_pass`` can't move. The run would park
    # again and again, and use up the test's hours.
    monkeypatch.setattr("effectlog._core.effects.settle_doubt._ago", lambda *_: 60.0)
    yield get_log().sync
    get_log()._runtime.failures.clear()
    execute(*(f"DELETE FROM {{}}{table}" for table in ("effects", "attempts", "marks", "runs", "limits")))


def execute(*statements):
    if url.scheme:
        import psycopg

    with closing(psycopg.connect(STORE) if url.scheme else sqlite3.connect(STORE, timeout=30)) as store:
        for statement in statements:
            store.execute(statement.format("effectlog." if url.scheme else "effectlog_"))
        store.commit()


skipped = []


def now():
    return time.monotonic() + sum(skipped)


def let_pass(seconds):
    skipped.append(seconds)
    moved = {table: [f"{one} = {one} - {seconds}" for one in names.split()] for table, names in TIMES.items()}
    where = {"runs": " WHERE state IN ('pending', 'waiting')"}
    execute(*(f"UPDATE {{}}{one} SET {', '.join(moved[one])}{where.get(one, '')}" for one in TIMES))


def pauses():
    return [one.name for one in get_log().sync.list_limits() if one.down_since]


def unfinished():
    return [run for run in get_log().sync.list_runs(limit=1000, values=False) if run.state in ACTIVE]


def is_quiet():
    """Whether each unfinished run waits for a later time. A pause wakes one run a second, to look."""
    began = datetime.now(UTC)
    return all(run.state != "running" and run.due_at > began for run in unfinished())


def work_for(seconds, workers=1):
    """Let workers run for this long by the store's clock, or until no run is left for them."""
    log = get_log().sync
    with log.worker(), log.worker() if workers > 1 else nullcontext():
        while True:
            until(is_quiet)
            due = [run.due_at for run in unfinished()]
            if not due or seconds <= 0:
                return
            probes = [one.paused_until for one in log.list_limits() if one.paused_until]
            step = min(seconds, max((max([min(due), *probes]) - datetime.now(UTC)).total_seconds(), 0) + 0.5)
            let_pass(step)
            seconds -= step


def counts():
    return Counter(str(run.state) for run in get_log().sync.list_runs(limit=1000, values=False))


def backlog(count, name="reader", module=mail.__module__, **options):
    addresses = [f"{name}{number}@example.com" for number in range(count)]
    mail_of_module = FunctionType(mail.__code__, mail.__globals__ | {"__name__": module})
    for address in addresses:
        mail_of_module(address, **options)
    return addresses


def follow(command, *more):
    words = [sys.executable, "-m", *shlex.split(command), *more, "--store", STORE]
    return subprocess.check_output(words, text=True)


def clear_by_the_manual(api):
    section = PAGE.partition("## After an outage")[2].partition("\n## ")[0]
    listing, one, many = re.findall(r"```sh\n(.*?)\n```", section, re.DOTALL)
    for key, to in re.findall(r"run key +(\S+)\n  correlation id (\S+)", follow(listing)):
        if api.delivered[to]:
            follow(re.sub("'.*'", shlex.quote(key), one))
    return follow(many, "--apply", follow(many).split()[-1])


@pytest.mark.parametrize(
    ("status", "mails", "workers"),
    [(503, 40, 1), ("silent", 40, 1), (503, 400, 1), (502, 60, 2)],
    ids=["unavailable", "timeouts", "long_backlog", "two_workers"],
)
def test_the_manual_clears_an_hour_with_one_mail_for_each_recipient(api, status, mails, workers):
    api.status, addresses = status, backlog(mails)
    with override_settings(
        ANYMAIL=settings.ANYMAIL | {"REQUESTS_TIMEOUT": 0.3 if status == "silent" else 30}
    ):
        work_for(HOUR, workers)
    held, arrived = counts()["held"], api.delivered.total()
    assert 20 < held == len(api.requests) <= 32
    api.status = 200
    work_for(300)
    assert counts() == {"held": held, "succeeded": mails - held}
    assert clear_by_the_manual(api).endswith(f"recorded: 0 applied, {held - arrived} not applied\n")
    work_for(0)
    assert (counts(), api.delivered) == ({"succeeded": mails}, dict.fromkeys(addresses, 1))
    print(
        f"{status}: {mails} mails, {held} held, of which {arrived} had arrived; {len(api.requests)} requests"
    )


@pytest.mark.parametrize("mails", [1, 30])
def test_under_resend_an_hour_holds_none(api, mails):
    addresses, end = backlog(mails), now() + HOUR
    api.next_statuses = iter(lambda: 503 if now() < end else 200, None)
    with override_settings(EFFECTLOG=POSTMARK | {"EMAIL_IN_DOUBT": "resend"}):
        work_for(3 * HOUR)
    assert len(api.requests) > mails + 1
    assert (counts(), api.delivered) == ({"succeeded": mails}, dict.fromkeys(addresses, 1))


def test_a_refusal_of_the_third_copy_costs_no_second_hour(api):
    api.next_statuses, addresses = iter([503, 503, 429]), backlog(1)
    with override_settings(EFFECTLOG=POSTMARK | {"EMAIL_IN_DOUBT": "resend"}):
        work_for(1.2 * HOUR)
    assert (api.requests, states()) == (addresses * 4, ["succeeded"])


@effect(key="own", destination=SMTP, in_doubt="hold")
def own_mail(port):
    with smtplib.SMTP("127.0.0.1", port) as server:
        server.send_message(EmailMessage(), SHOP, ["own@example.com"])


@durable_task(key="view")
def called_by_a_view(port):
    own_mail(port)
    return send_mail("Receipt", "", SHOP, ["task@example.com"])


def test_the_default_pause_stops_the_outbox_alone(api):
    api.status = 503
    backlog(20)
    work_for(HOUR / 4)
    mail("late@example.com")
    api.status = 200
    with listening() as server:
        assert called_by_a_view(server.port) == 1
    assert (server.recipients, [*api.delivered]) == (["own@example.com"], ["task@example.com"])
    assert pauses() == ["effectlog.outbox"]
    follow(re.findall("`(effectlog resume .*?)`", PAGE)[0])
    until(lambda: work_for(0) or counts().keys() == {"held", "succeeded"})
    assert api.delivered["late@example.com"] == 1


def test_an_operators_pause_of_smtp_still_stops_the_outbox(api, log):
    log.pause_destination("smtp", by="ann")
    backlog(2)
    work_for(600)
    assert (api.requests, states()) == ([], ["waiting"] * 2)
    log.resume_destination("smtp")
    work_for(1)
    assert states() == ["succeeded"] * 2


@pytest.mark.parametrize(("setting", "paused"), [(None, []), (2, ["smtp"])])
def test_a_setting_replaces_the_default_pause(api, setting, paused):
    api.status = 503
    backlog(12)
    with override_settings(EFFECTLOG=POSTMARK | {"EMAIL_PAUSE_AFTER": setting}):
        work_for(0)
    assert (pauses(), counts()["held"] == 12) == (paused, not paused)


@pytest.mark.parametrize("statuses", [["page"], [503, 429]], ids=str)
def test_any_doubt_counts_and_a_refusal_between_two_changes_nothing(api, statuses):
    api.next_statuses = iter(statuses * 50)
    backlog(25)
    work_for(0)
    assert pauses() == ["effectlog.outbox"]
    assert 5 <= counts()["held"] <= 9


def test_the_manuals_retry_sends_the_mail_that_a_quota_refused(monkeypatch):
    async def over_quota(*_):
        return "550 5.4.5 Daily user sending limit exceeded"

    with monkeypatch.context() as patch:
        patch.setattr("django_outbox.Server.handle_DATA", over_quota)
        with listening():
            addresses = backlog(8)
            work_for(0)
    assert (states(), pauses()) == (["failed"] * 8, [])
    follow(re.findall("`(effectlog retry .*?)`", PAGE)[0])
    with listening() as server:
        work_for(0)
    assert sorted(server.recipients) == addresses


def test_greylisted_recipients_pause_nothing():
    with listening() as server:
        addresses = backlog(12, "busy")
        work_for(3)
    assert sorted(server.recipients) == sorted(addresses)
    assert "effectlog.outbox" not in [one.name for one in get_log().sync.list_limits()]


def test_a_greylisted_probe_ends_the_pause():
    with listening() as server:
        backlog(5, "lost")
        work_for(0)
        assert pauses() == ["effectlog.outbox"]
        addresses = backlog(12, "busy")
        work_for(10)
    assert sorted(server.recipients[5:]) == sorted(addresses)


def pause_by_a_bad_batch(mails=20):
    """Return with the next probe minutes away."""
    backlog(mails, "bad", "news")
    work_for(0)
    execute("UPDATE {}limits SET down_since = down_since - 600 WHERE down_since IS NOT NULL")
    work_for(10)
    assert pauses() == ["effectlog.outbox"]


def test_other_modules_send_at_once_beside_a_bad_batch(api):
    pause_by_a_bad_batch(60)
    held = counts()["held"]
    for count, name in enumerate(["first", "second", "third"]):
        resets = backlog(1 + 4 * count, name, "accounts")
        work_for(20 if count else 0)  # On a busy machine, a mail may park for a moment behind another.
        assert [api.delivered[one] for one in resets] == [1] * len(resets)
    assert (pauses(), counts()["held"]) == (["effectlog.outbox"], held)


@pytest.mark.parametrize(("status", "delivered"), [(429, 3), (413, 2), (503, 0)])
def test_only_a_doubt_makes_other_modules_wait(api, status, delivered):
    pause_by_a_bad_batch()
    api.next_statuses = iter([status])
    backlog(3, "reset", "accounts")
    work_for(20)
    assert api.delivered.total() == delivered


def test_a_modules_doubt_from_before_the_pause_does_not_count(api):
    backlog(1, "bad-reset", "accounts")
    work_for(0)
    let_pass(HOUR)
    pause_by_a_bad_batch()
    resets = backlog(1, "reset", "accounts")
    work_for(0)
    assert [*api.delivered] == resets


def test_a_request_that_hangs_leaves_room_for_other_modules(api, log):
    pause_by_a_bad_batch()
    slow = backlog(4, "slow", "invoices")
    with log.worker():
        until(lambda: api.delivered)
        resets = backlog(1, "reset", "accounts")
        until(lambda: api.delivered.total() > 1)
        assert [*api.delivered] == [slow[0], *resets]
        api.release.set()
        until(lambda: api.delivered == dict.fromkeys([*slow, *resets], 1))


def test_an_operators_pause_of_the_outbox_stops_all_modules(api, log):
    pause_by_a_bad_batch()
    log.pause_destination("effectlog.outbox", by="ann")
    backlog(1, "reset", "accounts")
    work_for(20)
    assert not api.delivered


@pytest.mark.parametrize(("workers", "refused"), [(1, 0), (2, 60)], ids=["one_worker", "after_refusals"])
def test_an_outage_holds_one_more_mail_for_each_of_15_modules_despite_restarts(api, workers, refused):
    api.status, api.next_statuses = 503, iter([429] * refused)
    addresses = [one for number in range(15) for one in backlog(4, f"of{number}.", f"module{number}")]
    for _ in range(5):
        work_for(60, workers)
        get_log()._runtime.failures.clear()  # All that a process remembers of an outage.
    held, before_pause, probes = counts()["held"], 9, 11
    assert held == len(api.requests) - refused <= before_pause + probes + 15
    api.status = 200
    work_for(600)
    assert counts() == {"held": held, "succeeded": 60 - held}
    clear_by_the_manual(api)
    work_for(0)
    assert api.delivered == dict.fromkeys(addresses, 1)


@pytest.mark.parametrize("policy", ["hold", "resend"])
def test_each_of_15_modules_sends_one_request_into_an_outage(api, policy):
    pause_by_a_bad_batch()
    api.status, api.requests = 503, []
    for number in range(15):
        backlog(4, f"of{number}.", f"module{number}")
    with override_settings(EFFECTLOG=POSTMARK | {"EMAIL_IN_DOUBT": policy}):
        for _ in range(2):
            work_for(20, workers=2)
            execute("UPDATE {}runs SET due_at = 0 WHERE state = 'waiting'")
    assert sorted(one.partition(".")[0] for one in api.requests) == sorted(f"of{n}" for n in range(15))


if django.VERSION >= (6, 1):

    def test_each_mailer_has_a_pause_of_its_own(api):
        with serving() as down:
            down.status, ours = 503, {"BACKEND": settings.EMAIL_BACKEND}
            with override_settings(
                MAILERS={"default": ours, "news": ours | {"OPTIONS": {"api_url": down.url}}}
            ):
                for number in range(15):
                    backlog(1, f"news{number}.", using="news")
                    backlog(1, f"reset{number}.")
                work_for(0)
        assert (pauses(), api.delivered.total()) == (["effectlog.outbox (news)"], 15)
        assert 5 <= counts()["held"] <= 9
