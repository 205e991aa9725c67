"""Danger: the check passes a store that claims to keep keys, and ignores a field of ``Purge``."""

import math

import pytest
from msgspec.structs import replace

from effectlog.store import commands as c
from effectlog.store.sqlite import SqliteStore
from effectlog.testing import MovableClock
from effectlog.testing.conformance import GUARANTEES, check_store

NAMES = [one.name for one in GUARANTEES if one.name.startswith("a store that keeps keys")]


@pytest.mark.parametrize(
    ("fault", "reasons"),
    [
        ({}, []),
        ({"keep_keys": None}, ["a repeat of the purged key"]),
        ({"keep_keys": math.inf}, ["outlived its time"]),
        ({"keep_applied": 0.0}, ["freed the key of a success"]),
        ({"erase": False}, ["a repeat of the erased key", "is gone"]),
        ({"shared": ()}, ["the erased run"]),
    ],
)
async def test_a_broken_store_is_caught(fault, reasons):
    class Broken(SqliteStore):
        async def apply(self, commands):
            return await super().apply(
                [replace(one, **fault) if type(one) is c.Purge else one for one in commands]
            )

    async def opened():
        await (store := Broken(":memory:", clock=clock)).open()
        return store

    clock = MovableClock()
    report = await check_store(opened, advance=clock.advance, only=NAMES)
    for failure, reason in zip(report.failed, reasons, strict=True):
        assert reason in failure.reason
