"""Danger: the job that the page on transactions enqueues gives up in an outage, and never ships."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from support.down_provider import Provider, provider
from support.manual import read_page, saved_files
from support.moved_time import MINUTE, MovedTime

__all__ = ["provider"]


@pytest.fixture
def clock(tmp_path: Path) -> MovedTime:
    return MovedTime(str(tmp_path / "shop.db"), tmp_path)


@pytest.mark.slow
async def test_the_enqueued_order_is_shipped_once_after_ten_minutes(
    clock: MovedTime, provider: Provider, tmp_path: Path
) -> None:
    code = saved_files(read_page("guides/transactions.md"))["orders.py"]
    code = code.replace('name="ship"', 'name="orders.ship"')  # Other tests in this process have that name.
    (tmp_path / "orders.py").write_text(code, encoding="utf-8")
    subprocess.run([sys.executable, "orders.py", "A-3"], cwd=tmp_path, check=True, capture_output=True)
    # The page prints where its reader calls the provider.
    page: dict[str, Any] = {"__name__": "orders", "print": lambda _, order: provider.call("POST", order)}
    exec(code, page)
    provider.go_down("refused", 10 * MINUTE)
    async with clock.log() as log, log.worker(tasks=[page["ship"]]):
        await clock.work(log, 16 * MINUTE, step=MINUTE)
        assert [run.state for run in await log.list_runs()] == ["succeeded"]
    assert (provider.applied, len(provider.requests["A-3"])) == ({"A-3": 1}, 1)
