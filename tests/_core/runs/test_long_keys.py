"""A key of thousands of characters is printed whole, and what the message says is not found in it."""

from __future__ import annotations

from typing import Any

import pytest
from support.terminal import Terminal

from effectlog import ConfigurationError, EffectLog, EffectLogError, IdempotencyConflict, durable_task, effect
from effectlog._base.printable import shown

LONG = "order/" * 80
"""As long as a key may be, nearly."""
TOO_LONG = "order/" * 80_000


@durable_task(on="a" * 512)
def ship(order: Any) -> None: ...


@durable_task
def refuses(order: str) -> None: ...


def test_a_key_is_quoted_up_to_a_line() -> None:
    assert shown("a'b\n") == repr("a'b\n")
    assert shown(LONG) == f"'{LONG[:80]}'… ({len(LONG)} characters)"
    assert len(shown(list(range(10_000)))) < 120


async def _errors(log: EffectLog) -> list[BaseException]:
    await log.enqueue(ship.with_options(idempotency_key=LONG), "a")
    keyed: Any = effect(key=lambda order: TOO_LONG, name="keyed")(lambda order: None)

    @durable_task(name="calls", key="one")
    def calls() -> None:
        keyed("a")

    found: list[BaseException] = []
    for attempt in (
        lambda: log.enqueue(ship.with_options(idempotency_key=LONG), "b"),
        lambda: log.enqueue(ship.with_options(idempotency_key=TOO_LONG), "a"),
        lambda: log.enqueue(ship.with_options(idempotency_key=[TOO_LONG]), "a"),  # type: ignore[arg-type]
        lambda: log.enqueue(ship.with_options(idempotency_key=f"\x00{TOO_LONG[:500]}"), "a"),
        lambda: log.enqueue(ship.with_options(correlation_id=TOO_LONG), "a"),
        lambda: log.emit(TOO_LONG, "a"),
        lambda: log.emit("a" * 512, "a", idempotency_key=TOO_LONG),
        lambda: log.run(calls),
    ):
        with pytest.raises(EffectLogError) as told:
            await attempt()
        found.append(told.value)
    return found


@pytest.mark.slow
async def test_every_message_is_short_and_the_error_has_the_key(log: EffectLog) -> None:
    conflict, *others = await _errors(log)
    assert isinstance(conflict, IdempotencyConflict)
    assert conflict.idempotency_key == LONG
    assert f"({len(LONG)} characters)" in str(conflict)
    for error in (conflict, *others):
        assert len(str(error)) < 500, error
    assert sum(isinstance(error, ConfigurationError) for error in others) >= 6


def test_the_command_line_cuts_it_as_well(tmp_path: Any) -> None:
    command = ["enqueue", f"{__name__}:refuses", '["a"]', "--key", LONG]
    first, second = (Terminal(tmp_path).inside(*command) for _ in range(2))
    assert first.code == second.code == 0, first.err
    assert f"({len(LONG)} characters) already has a run" in second.err
