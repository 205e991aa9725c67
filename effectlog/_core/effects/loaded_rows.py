"""Loads the Django rows in a decoded value before a body gets it, so that no later use blocks a loop."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from effectlog._core.attempt.attempt import Attempt
from effectlog._core.attempt.concurrent_work import release_for_replay
from effectlog._core.effects.sync_or_async import Operation
from effectlog.codec.orm_rows import load, off_loop, rows_in


async def loaded[T](attempt: Attempt, value: T) -> T:
    """Return the value, as one of a call's steps. Only a value with rows takes an operation."""
    return await Loaded(attempt, value) if rows_in(value) else value


class Loaded[T](Operation[T]):
    """Return the value once its rows are loaded.

    A failed query is left to the row's first use. Here the caller would take it for the effect's failure.
    """

    attempt: Attempt
    value: T

    def block(self) -> T:
        with suppress(Exception):
            if rows := rows_in(self.value):
                load(rows)
        return self.value

    async def wait(self) -> T:
        attempt = self.attempt
        try:
            with suppress(Exception):
                if rows := rows_in(self.value):
                    await off_loop(load, rows)
        except asyncio.CancelledError:
            if attempt.body.interrupted or attempt.body_is_over:
                raise
            raise release_for_replay(attempt) from None  # The caller must not run a fallback.
        return self.value
