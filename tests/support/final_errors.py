"""Shows a ``final=`` error as a task's handler gets it."""

from __future__ import annotations

from typing import Any

from effectlog import EffectFailed, EffectLog, Retry, durable_task, effect

_given: dict[str, Any] = {}


@durable_task(retry=Retry(delay=0.0))
def _handles() -> None:
    try:
        _given["effect"]()
    except EffectFailed as error:
        _given["caught"].append(error)
    if len(_given["caught"]) == 1:
        raise RuntimeError("once more")


async def caught_twice(log: EffectLog, error: Exception, final: Any) -> list[Any]:
    """Return what the first attempt and a replay catch, after an effect has raised the error once."""
    left = [error]

    @effect(key="refused", final=final)
    def refused() -> None:
        raise left.pop()

    _given.update(effect=refused, caught=[])
    try:
        await log.run(_handles)
        first, replayed = _given["caught"]
    finally:
        _given.clear()
    return [first, replayed]
