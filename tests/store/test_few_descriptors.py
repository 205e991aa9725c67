"""Danger: a process without descriptors blames its store's file or server, or raises the driver's error."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux is tried with few descriptors"),
]

SWEEP = """
import asyncio, contextlib, gc, os, resource, sys
from effectlog import StoreError
from effectlog.store.from_url import resolve_store

async def use(free):
    store = resolve_store(sys.argv[1])
    await store.open()
    try:
        await store.health()
        if hasattr(store, "backup"):
            await store.backup(f"copy{free}.db")
    finally:
        await store.close()

async def main():
    await use("")
    resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
    for free in range(20):
        gc.collect()
        taken = []
        with contextlib.suppress(OSError):
            while True:
                taken.append(os.open(os.devnull, os.O_RDONLY))
        for _ in range(free):
            os.close(taken.pop())
        try:
            await use(free)
            print("works")
        except StoreError as error:
            print(error)
        for descriptor in taken:
            os.close(descriptor)

asyncio.run(main())
"""


def assert_the_cause_is_named(store: str, folder: Path) -> None:
    command = [sys.executable, "-c", SWEEP, store]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=50, check=False)
    assert done.returncode == 0, done.stderr
    answers = done.stdout.splitlines()
    assert answers[0] != answers[-1] == "works"
    assert [one for one in answers if one != "works" and "too many open files; close some" not in one] == []


def test_sqlite_names_the_cause_wherever_the_descriptors_run_out(tmp_path: Path) -> None:
    assert_the_cause_is_named("orders.db", tmp_path)


@pytest.mark.postgres
def test_postgres_names_the_cause_wherever_the_descriptors_run_out(postgres_url: str, tmp_path: Path) -> None:
    assert_the_cause_is_named(postgres_url, tmp_path)
