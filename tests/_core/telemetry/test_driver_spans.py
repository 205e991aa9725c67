"""Users who instrument their database driver: our calls are never inside a run's spans, nor traces by the
thousand."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import pytest
from opentelemetry import context

from effectlog import EffectLog, durable_task, effect
from effectlog.store.sqlite import store as sqlite

if TYPE_CHECKING:
    from support.telemetry_seen import Seen


marks: dict[str, set[object]] = {"thread": set(), "reads": set(), "effects": set()}


def note(what: str) -> None:
    marks[what].add(context.get_value("suppress_instrumentation"))


@effect(key="out")
async def out() -> int:
    note("effects")
    return 1


@durable_task(name="instrumented")
async def instrumented() -> int:
    return await out()


async def test_transactions_of_the_engine_are_roots_of_their_own(
    store: str, seen: Seen, monkeypatch: pytest.MonkeyPatch
) -> None:
    apply = sqlite.apply_batch

    def traced(*how: Any) -> Any:
        with seen.tracer.start_as_current_span("COMMIT"):
            return apply(*how)

    monkeypatch.setattr(sqlite, "apply_batch", traced)
    async with EffectLog(store) as log, log.worker():
        with seen.tracer.start_as_current_span("request"):
            run = await log.enqueue(instrumented)
        await asyncio.wait_for(run.result(), 20)

    commits = seen.named("COMMIT")
    assert len(commits) > 3
    assert {seen.parent_of(span) for span in commits} == {None}
    assert seen.parent_of(seen.one("attempt instrumented")) == "enqueue instrumented"
    assert all(seen.parent_of(span) != "COMMIT" for span in seen.spans)


async def test_instrumentation_is_suppressed_for_the_store_but_not_for_effects(
    store: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Packages that trace every statement of a driver look for this mark."""

    def noting(what: str, method: Any) -> Any:
        def noted(*args: Any, **options: Any) -> Any:
            note(what)
            return method(*args, **options)

        return noted

    kind = type(EffectLog(store)._engine.store)
    monkeypatch.setattr(kind, "open", noting("thread", kind.open))
    monkeypatch.setattr(kind, "get", noting("reads", kind.get))
    for seen_by in marks.values():
        seen_by.clear()
    async with EffectLog(store) as log, log.worker():
        run = await log.enqueue(instrumented)
        await run.result()
        await run.record()
    assert marks == {"thread": {True}, "reads": {True}, "effects": {None}}
