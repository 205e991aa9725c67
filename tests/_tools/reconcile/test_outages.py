"""Danger: the bank was down from 10 to 11, hundreds of payments are in doubt, and only who wrote effectlog
can tell what to do: some are paid twice, others never."""

import json
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from subprocess import Popen
from threading import Thread

import pytest
from bank_app import settle_account, settle_card
from support import APPS
from support.bank import Bank, open_bank
from support.earlier import let_pass
from support.polling import eventually_sync
from support.terminal import Terminal


class Desk:
    """Somebody with a terminal, and with the bank's export."""

    def __init__(self, folder: Path, store: str, bank: Bank) -> None:
        self.shell = Terminal(folder, store)
        self.env = {"BANK": bank.url, "PYTHONPATH": str(APPS)}
        self.invoices = 0

    def __call__(self, *command: str) -> str:
        done = self.shell(*command, env=self.env)
        assert done.code == 0, done.err
        return done.out

    @contextmanager
    def worker(self) -> Iterator[Popen[str]]:
        process = self.shell.start("worker", "bank_app", env=self.env)
        reader = Thread(target=process.communicate)  # It would stop at a pipe that nobody empties.
        reader.start()
        try:
            yield process
        finally:
            process.terminate()
            reader.join(60)

    def enqueue(self, count: int) -> None:
        """As many by card as by account."""
        with self.shell.log() as log:
            for task in (settle_card, settle_account):
                log.sync.enqueue_many(task, [(self.invoices + number,) for number in range(count)])
                self.invoices += count

    def wait_for(self, **expected: int) -> None:
        """Wait until the runs are in these states."""
        with self.shell.log() as log:
            eventually_sync(
                lambda: Counter(str(run.state) for run in log.sync.list_runs(limit=1000)),
                lambda found: found == expected,
                timeout=20 + self.invoices,
                interval=0.1,
            )


@pytest.mark.slow
@pytest.mark.gate_runs("postgres-4")
@pytest.mark.parametrize("count", [4, pytest.param(150, marks=[pytest.mark.long, pytest.mark.timeout(600)])])
def test_the_bank_was_down_from_ten_to_eleven(each_store: str, tmp_path: Path, count: int) -> None:
    with open_bank() as bank:
        desk = Desk(tmp_path, each_store, bank)
        with desk.worker():
            desk.enqueue(2)
            desk.wait_for(succeeded=4)
            bank.down = True
            desk.enqueue(count)
            desk.wait_for(succeeded=4, waiting=count, held=count)
            bank.down = False
            assert len(json.loads(desk("doubts", "--json", "--limit", "1000"))) == 2 * count
            assert f"{count} doubts" in desk("ask", "bank_app", "--effect", "pay")
            desk.enqueue(2)
            desk.wait_for(succeeded=8 + count, held=count)
        let_pass(each_store, 3 * 3600)

        (tmp_path / "export.csv").write_text(bank.export())
        now = datetime.now(UTC)
        command = [
            *("reconcile", "--destination", "bank/v1/live", "--csv", "export.csv", "--by", "ann"),
            *("--id-column", "reference", "--value-column", "id", "--where", "status=paid"),
            *("--match", "cents=amount", "--complete-from", (now - timedelta(hours=4)).isoformat()),
            *("--complete-until", now.isoformat()),
        ]
        plan = desk(*command)
        assert f"{count // 2} applied" in plan
        assert f"{count // 2} not applied" in plan
        assert len(json.loads(desk("doubts", "--json", "--limit", "1000"))) == count, "a plan changes nothing"
        plan_id = plan.split("--apply ")[1].strip()
        assert desk(*command, "--apply", plan_id) == (
            f"recorded: {count // 2} applied, {count // 2} not applied\n"
        )
        with desk.worker():
            desk.wait_for(succeeded=desk.invoices)
        assert bank.paid() == list(range(desk.invoices)), "each invoice is paid once"
        assert desk("doubts") == "nothing is in doubt\n"


@pytest.mark.slow
@pytest.mark.gate_runs("sqlite-while they wait", "postgres-while the bank is asked")
@pytest.mark.parametrize("moment", ["while they wait", "while the bank is asked"])
def test_a_worker_is_killed_in_the_middle_of_it(each_store: str, tmp_path: Path, moment: str) -> None:
    with open_bank() as bank:
        desk = Desk(tmp_path, each_store, bank)
        bank.down = True
        with desk.worker() as process:
            desk.enqueue(4)
            desk.wait_for(waiting=4, held=4)
            bank.down = False
            if moment == "while the bank is asked":
                bank.asked.clear()
                bank.answers.clear()
                desk("ask", "bank_app", "--effect", "pay")
                assert bank.asked.wait(20)
            process.kill()
        bank.answers.set()
        with desk.worker():
            if moment == "while they wait":
                desk("ask", "bank_app", "--effect", "pay")
            desk.wait_for(succeeded=4, held=4)
        by_card = [invoice for invoice in bank.paid() if invoice < 4]
        assert by_card == [0, 1, 2, 3], "each is paid once"
        assert bank.paid()[4:] == [4, 6], "what is held is sent by nobody"
