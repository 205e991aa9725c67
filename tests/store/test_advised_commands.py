"""Danger: a message advises a command that opens another store, or prints the store's password."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from effectlog.store.from_url import resolve_store, store_flag


@pytest.mark.parametrize("given", ["orders.db", "sqlite:///orders.db", "./orders.db"])
def test_a_file_is_named_unless_the_environment_does(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, given: str
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("EFFECTLOG_STORE", raising=False)
    name = resolve_store(given).name
    assert shlex.split(store_flag(name)) == ["--store", str(tmp_path / "orders.db")]
    monkeypatch.setenv("EFFECTLOG_STORE", "others.db")
    assert shlex.split(store_flag(name)) == ["--store", str(tmp_path / "orders.db")]
    monkeypatch.setenv("EFFECTLOG_STORE", given)
    assert store_flag(name) == ""


@pytest.mark.postgres
def test_a_server_is_named_without_its_password(monkeypatch: pytest.MonkeyPatch) -> None:
    url = "postgresql://shop:s3cret@db.example/orders?pooler=none"
    name = resolve_store(url).name
    monkeypatch.setenv("EFFECTLOG_STORE", "mysql://nonsense")
    assert store_flag(name) == " --store postgresql://shop@db.example/orders"
    monkeypatch.setenv("EFFECTLOG_STORE", url)
    assert store_flag(name) == ""


def test_no_command_is_sent_to_a_store_that_it_can_not_open() -> None:
    assert [store_flag(name) for name in (resolve_store(":memory:").name, "a store of their own")] == ["", ""]
