"""In a REPL or a notebook a log can't be opened without a block, and everything shows itself as an
address."""

from __future__ import annotations

import pydoc
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from effectlog import EffectLog, StoreClosed, durable_task, effect


@durable_task
def ship(order_id: str, cents: int = 0) -> str:
    """Hand the order to the carrier."""
    return order_id


@effect(key="charge:{order_id}")
def charge(order_id: str) -> None: ...


@effect(key=lambda order_id: order_id)
async def mail(order_id: str) -> None: ...


class Shop:
    @durable_task
    @staticmethod
    def close(day: str) -> None: ...

    @durable_task
    @classmethod
    def open(cls, day: str) -> None: ...

    @effect(key="ring")
    def ring(self) -> None: ...

    def __repr__(self) -> str:
        return repr(self.ring)  # Objects that show their methods must not go round in circles.


async def test_a_log_is_opened_and_closed_by_hand_as_often_as_one_likes(tmp_path: Path) -> None:
    log = EffectLog(tmp_path / "a.db")
    for _ in range(2):
        assert await log.open() is log
        assert await log.open() is log
        assert await log.run(ship, "a") == "a"
        await log.close()
        await log.close()
    with pytest.raises(StoreClosed, match="is closed; open it again"):
        await log.enqueue(ship, "a")


def test_a_log_is_opened_and_closed_by_hand_without_an_event_loop(tmp_path: Path) -> None:
    log = EffectLog(tmp_path / "a.db").sync.open()
    assert log.sync.run(ship, "a") == "a"
    log.sync.close()


SHOP = """
from effectlog import durable_task

@durable_task(name="ship")
def ship(order_id: str) -> str:
    return order_id
"""
SESSION = """
from effectlog import EffectLog
from shop import ship
log = EffectLog("by_hand.db")
log
await log.enqueue(ship, "a")
await log.open()
run = await log.enqueue(ship, "a")
ship
print([one.id == run.id for one in await log.list_runs()])
await log.close()
log
"""


def test_a_real_session(tmp_path: Path) -> None:
    # Python reads no statement of several lines from a pipe.
    (tmp_path / "shop.py").write_text(SHOP)
    done = subprocess.run(
        [sys.executable, "-q", "-m", "asyncio"],
        input=SESSION, capture_output=True, text=True, timeout=50, check=False, cwd=tmp_path,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    for state in ("never opened", "open", "closed"):
        assert f"by_hand.db: {state}>" in done.stdout, done.stdout
    assert "<task ship(order_id)>" in done.stdout
    assert "[True]" in done.stdout
    assert "was never opened; use it inside 'async with EffectLog(...)" in done.stderr
    assert "was never closed" not in done.stderr


async def test_a_log_that_was_never_opened_is_not_called_closed(tmp_path: Path) -> None:
    log = EffectLog(tmp_path / "a.db")
    for use in (
        partial(log.enqueue, ship, "a"),
        partial(log.emit, "ordered", "a"),
        partial(log.run, ship, "a"),
        log.list_runs,
        log.worker().__aenter__,
        log.worker().serve,
    ):
        with pytest.raises(StoreClosed, match=r"was never opened; .*'await log\.open\(\)'"):
            await use()  # type: ignore[operator]
    await log.close()  # Which is no reason to call it anything else.
    with pytest.raises(StoreClosed, match="never opened"):
        await log.list_runs()


SHOWN: list[tuple[Any, str]] = [
    (ship, "<task {}.ship(order_id, cents)>"),
    (ship.with_options(idempotency_key="a", delay=60), "<task {}.ship(order_id, cents) with idempotency_key='a', delay=60.0>"),
    (Shop.close, "<task {}.Shop.close(day)>"),
    (Shop.open, "<task {}.Shop.open(day)>"),
    (charge, "<effect {}.charge(order_id), key='charge:{{order_id}}'>"),
    (mail, "<effect {}.mail(order_id), key='<lambda>'>"),
    (Shop.ring, "<effect {}.Shop.ring(self), key='ring'>"),
    (Shop().ring, "<effect {}.Shop.ring(self), key='ring', of a Shop>"),
    (Shop(), "<effect {}.Shop.ring(self), key='ring', of a Shop>"),
]  # fmt: skip


@pytest.mark.parametrize(("what", "shown"), SHOWN, ids=lambda one: one if isinstance(one, str) else "")
def test_tasks_and_effects_show_what_they_are(what: Any, shown: str) -> None:
    assert repr(what) == str(what) == shown.format(__name__)


async def test_logs_runs_and_workers_show_what_they_are_and_no_password(tmp_path: Path) -> None:
    log = EffectLog(tmp_path / "a.db")
    name = f"sqlite:///{tmp_path}/a.db"
    assert repr(log) == f"<EffectLog {name}: never opened>"
    async with log:
        assert repr(log) == f"<EffectLog {name}: open>"
        assert repr(log.sync) == f"<sync of {log!r}>"
        run = await log.enqueue(ship, "a")
        assert repr(run) == f"Run('{run.id}', created=True)"
        async with log.worker(name="w", concurrency=3) as worker:
            assert repr(worker) == f"<Worker w on {name}, at most 3 runs at a time>"
    assert repr(log) == f"<EffectLog {name}: closed>"
    assert "s3cret" not in repr(EffectLog("postgresql://ann:s3cret@localhost/shop"))


@pytest.mark.parametrize(
    "task", [ship, ship.with_options(idempotency_key="a")], ids=["plain", "with options"]
)
def test_help_shows_the_tasks_own_text(task: Any) -> None:
    text = pydoc.render_doc(task, renderer=pydoc.plaintext)
    assert "ship(order_id: " in text
    assert "Hand the order to the carrier." in text
