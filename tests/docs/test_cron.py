"""The script of the cron page, started by the page's crontab line, does what the page's table says."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path
from textwrap import indent

import pytest
from support.manual import read_page
from support.polling import eventually_sync
from support.snippets import code_blocks

from effectlog import EffectLog

pytestmark = pytest.mark.slow

PAGE = read_page("guides/cron.md")
SCRIPT, INVOICES = code_blocks(PAGE, "py")
(RESOLVE,) = re.findall(r"`(effectlog resolve .*)`", PAGE)
(CRON_COMMAND,) = re.findall(r"^30 2 \* \* \* (.*)$", PAGE, re.MULTILINE)
SOON = 30.0
QUIET = (0, "")


class Machine:
    """The page's folder, and a cron whose day the test chooses through the time zone."""

    def __init__(self, home: Path, stack: ExitStack) -> None:
        self._home, self._stack = home, stack
        self.folder = home / "mail"
        self.folder.mkdir()
        (self.folder / ".venv").symlink_to(sys.prefix)
        (self.folder / "outbox.txt").touch()
        self.script = SCRIPT
        # A mail takes until the test sends a line, or no time once the input is closed.
        self.edit("    if customer ==", "    sys.stdin.readline()\n    if customer ==")
        (self.folder / "customers.txt").write_text("ann bob cy")
        now = datetime.now(UTC)
        self._east = (12 - now.hour) % 24 or 1  # Around noon, so that no real midnight falls into the test.
        day = (now + timedelta(hours=self._east)).date()
        self.today, self.yesterday = str(day), str(day - timedelta(days=1))

    def edit(self, old: str, new: str) -> None:
        assert self.script.count(old) == 1
        self.script = self.script.replace(old, new)
        (self.folder / "nightly.py").write_text(self.script, encoding="utf-8")

    def _start(self, command: str, folder: Path, **environment: str) -> subprocess.Popen[str]:
        process = subprocess.Popen(
            ["/bin/sh", "-ec", command],
            cwd=folder,
            env={"PATH": "/usr/bin:/bin", "PYTHONWARNINGS": "error", **environment},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def _zone(self, day: str) -> str:
        return f"DAY{-self._east + (24 if day == self.yesterday else 0):+d}"

    def cron(self, day: str) -> subprocess.Popen[str]:
        command = CRON_COMMAND.replace("/srv/mail", str(self.folder))
        return self._start(f"exec {command}", self._home, TZ=self._zone(day))

    def shell(self, commands: str) -> tuple[int, str]:
        return finish(self._start(commands, self.folder))

    def mails(self, day: str) -> list[str]:
        return re.findall(rf"^{day} (\w+)\n", (self.folder / "outbox.txt").read_text(), re.MULTILINE)

    def in_bobs_mail(self, day: str) -> subprocess.Popen[str]:
        process = self.cron(day)
        assert process.stdin is not None
        process.stdin.write("\n")
        process.stdin.flush()

        def has_mailed_bob() -> bool:
            mailed = self.mails(day) == ["ann", "bob"]
            assert mailed or process.poll() is None, finish(process)
            return mailed

        eventually_sync(has_mailed_bob, timeout=SOON)
        return process


def finish(process: subprocess.Popen[str]) -> tuple[int, str]:
    """The exit status, and what cron would mail."""
    output, _ = process.communicate(timeout=SOON)
    return process.returncode, output


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    with ExitStack() as stack:
        yield Machine(tmp_path, stack)


def test_a_run_killed_yesterday_is_reported_today_and_ends_with_its_own_customers(machine: Machine) -> None:
    killed = machine.in_bobs_mail(machine.yesterday)
    killed.kill()
    assert finish(killed) == (-signal.SIGKILL, "")
    (machine.folder / "customers.txt").write_text("ann dee")

    status, mail = finish(machine.cron(machine.today))
    assert status == 1
    assert "WARNING" in mail
    assert re.search(
        rf"^{machine.yesterday}: effect 'mail:bob' .* is held.*effectlog show", mail, re.MULTILINE
    )
    assert machine.mails(machine.yesterday) == ["ann", "bob"]
    assert machine.mails(machine.today) == ["ann", "dee"]

    status, output = machine.shell(".venv/bin/" + RESOLVE.replace("2025-03-02", machine.yesterday))
    assert status == 0, output
    assert finish(machine.cron(machine.today)) == QUIET
    assert machine.mails(machine.yesterday) == ["ann", "bob", "cy"]
    assert machine.mails(machine.today) == ["ann", "dee"]


def test_of_two_starts_that_overlap_the_second_waits(machine: Machine) -> None:
    first = machine.in_bobs_mail(machine.today)
    machine.edit("            try:\n", "            print(day, flush=True)\n            try:\n")
    second = machine.cron(machine.today)
    assert second.stdout is not None
    assert second.stdout.readline() == f"{machine.today}\n"  # It has found the first one's run unfinished.
    assert finish(first) == QUIET
    assert finish(second) == QUIET
    assert machine.mails(machine.today) == ["ann", "bob", "cy"]


def test_a_failed_run_is_reported_and_the_next_start_resumes_it(machine: Machine) -> None:
    machine.edit("    with open(", "    raise ConnectionRefusedError\n    with open(")
    status, mail = finish(machine.cron(machine.yesterday))
    assert status == 1
    assert re.search(rf"^{machine.yesterday}: run \S+ failed with ConnectionRefusedError", mail, re.MULTILINE)
    assert machine.mails(machine.yesterday) == []

    machine.edit("    raise ConnectionRefusedError\n", "")
    machine.edit("timedelta(days=30)", "timedelta(0)")
    assert finish(machine.cron(machine.today)) == QUIET
    assert machine.mails(machine.yesterday) == machine.mails(machine.today) == ["ann", "bob", "cy"]
    with EffectLog(machine.folder / "nightly.db") as log:
        assert log.sync.list_runs() == []


def test_a_mail_whose_outage_the_loop_catches_is_not_tried_again(machine: Machine) -> None:
    machine.edit(
        "    with open(",
        "    if customer == os.environ.get('DOWN'):\n        raise ConnectionRefusedError\n    with open(",
    )
    machine.edit(
        "        mail(customer, day)\n",
        "        with suppress(ConnectionRefusedError):\n            mail(customer, day)\n",
    )
    machine.edit("import logging,", "from contextlib import suppress\nimport logging,")
    for down in "bob", "":
        assert machine.shell(f"DOWN={down} .venv/bin/python nightly.py 2025-03-01")[0] == 0
    assert machine.mails("2025-03-01") == ["ann", "cy"]


PAY_INVOICE = """
from effectlog import RunPurged
invoices = ["good", "late", "never"]

@durable_task(retry="caller")
@effect(key="pay", in_doubt="hold", not_applied=ConnectionRefusedError)
def pay_invoice(invoice: str) -> None:
    if invoice in os.environ["DOWN"]:
        raise ConnectionRefusedError
    print(invoice, "is paid")

"""


def test_an_invoice_that_is_listed_every_night_is_paid_once(machine: Machine) -> None:
    def night(day: int, down: str) -> list[str]:
        status, output = machine.shell(f"DOWN={down} .venv/bin/python nightly.py 2025-03-0{day} 2>log")
        assert status == 0
        return [line.partition(":")[0] for line in output.splitlines()]

    machine.edit("if __name__", f"{indent(INVOICES, '    ')}{PAY_INVOICE}if __name__")
    assert night(1, down="late,never") == ["good is paid", "late is unpaid", "never is unpaid"]
    machine.edit("timedelta(days=30)", "timedelta(0)")
    assert night(2, down="never") == ["late is paid", "never is unpaid"]
    assert night(3, down="") == ["never needs a check"]
