"""Danger: the person on call follows the page, and gets other answers than it shows, or mails twice."""

import os
import shlex

import pytest
from support.down_provider import provider
from support.manual import read_page
from support.moved_time import HOUR, MINUTE, clock, log
from support.moved_workers import workers
from support.on_each_store import store
from support.platforms import kill
from support.polling import eventually, reported
from support.reader import is_shown
from support.snippets import code_blocks
from support.terminal import Terminal

from effectlog import durable_task, join

__all__ = ["clock", "log", "provider", "store", "workers"]


class Reader:
    """Types the page's commands in their order, and compares the output."""

    def __init__(self, terminal: Terminal) -> None:
        blocks = code_blocks(read_page("operations/monitoring.md"), "console")
        self.terminal, self.left = terminal, "".join(blocks).split("$ ")[1:]

    def types(self, begins: str) -> int:
        command, shown = self.left.pop(0).split("\n", 1)
        assert command.startswith(f"effectlog {begins}")
        done = self.terminal(*shlex.split(command)[1:])
        assert is_shown(done.out, shown), done.out
        return done.code


@pytest.mark.gate_runs("sqlite")
@pytest.mark.slow
@pytest.mark.usefixtures("own_schedules")
async def test_the_page_answers_each_question_after_an_outage_a_bug_and_a_kill(
    log, clock, provider, workers, tmp_path
):
    receipt = durable_task(name="send_receipt", key="order:{order}")(lambda order, language: None)
    workers.program, bad_release = "bad_night.py", os.environ | {"BUG": "1"}
    clock.step_wall(-20 * MINUTE)  # The commands have the real time.

    provider.go_down("killed", HOUR)
    runs, worker = [await log.enqueue(receipt, "A-1", "en")], workers.start(bad_release)
    await eventually(lambda: provider.applied)
    kill(worker.pid)
    provider.go_down("", 0)
    worker = workers.start(bad_release)
    await runs[0].result()

    provider.go_down("503", 19 * MINUTE)
    runs += [await log.enqueue(receipt, *order) for order in (("A-2", "en"), ("A-3", "de"), ("A-4", "en"))]
    await clock.work(log, 5 * MINUTE)
    # Each run has just failed once more, and its pause has grown to minutes, so none ends among the commands.
    await clock.work(log, 15 * MINUTE, step=15 * MINUTE)
    kill(worker.pid)
    worker = workers.start(bad_release)  # Its sign of life isn't twenty minutes old.
    await reported(log, worker.pid)

    reader = Reader(Terminal(tmp_path, clock.store))
    assert reader.types("doctor") == 1
    assert reader.types("show") == reader.types("runs") == 0
    assert reader.types("doctor --since") == 1
    kill(worker.pid)
    await reported(log, workers.start().pid)
    assert reader.types("retry --now") == 0
    await eventually(lambda: len(provider.applied) == 4, timeout=20)  # No pause is that short.
    await join(runs)
    assert (reader.types("doctor --since"), reader.left) == (0, [])
    assert provider.applied == {"A-1": 2, "A-2": 1, "A-3": 1, "A-4": 1}
    assert [len(provider.requests[order]) for order in ("A-2", "A-3", "A-4")] == [4, 1, 4]
