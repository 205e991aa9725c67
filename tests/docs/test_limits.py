"""Limits that the manual names, as a script meets them."""

from __future__ import annotations

from pathlib import Path

import pytest

from effectlog import EffectLog, StoreError, durable_task


@durable_task(key="order:{order}")
def pay(order: str) -> str:
    return order


def test_a_stray_space_makes_another_run(tmp_path: Path) -> None:
    with EffectLog(tmp_path / "shop.db") as log:
        assert [pay("A-42"), pay("A-42 ")] == ["A-42", "A-42 "]
        assert len(log.sync.list_runs()) == 2


def test_after_a_chmod_of_the_file_alone_calls_fail_until_the_owners_folder_is_gone(tmp_path: Path) -> None:
    store = tmp_path / "shop.db"
    store.touch()
    store.chmod(0o660)
    with EffectLog(store):
        pay("A-1")
    store.chmod(0o600)
    with pytest.raises(StoreError, match="may be written by more users"), EffectLog(store):
        pay("A-2")
    (tmp_path / "shop.db-owners").rmdir()
    with EffectLog(store):
        assert pay("A-2") == "A-2"
