"""Danger: ``--queue`` is mistyped or lost, and a worker serves nothing or everything."""

from __future__ import annotations

MODULE = """
from effectlog import durable_task
tasks = [durable_task(name=f"for {queue}", queue=queue)(lambda: 1) for queue in (None, "bulk", "mail")]
"""


def test_a_mistyped_queue_is_refused_before_the_store_is_opened(terminal):
    (terminal.folder / "queued.py").write_text(MODULE)
    done = terminal("worker", "queued", env={"EFFECTLOG_WORKER_QUEUE": "bulk mial"})
    assert done.code == 1
    assert "the queue 'mial'; their queues: 'bulk', 'default', 'mail'." in done.err
    assert not list(terminal.folder.glob("*.db"))


def test_the_first_line_names_the_queues_that_are_left(terminal):
    (terminal.folder / "queued.py").write_text(MODULE)
    with terminal.start("worker", "queued", "--queue", "mail", "--queue", "default") as process:
        line = process.stderr.readline()
        process.kill()
    assert line.endswith(": for None, for mail; queues left to other workers: bulk\n")
