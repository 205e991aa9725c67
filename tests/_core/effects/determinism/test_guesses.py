"""The three guesses that limits.md admits: what each unsafe spelling does, and each safe one."""

from __future__ import annotations

import ast
import asyncio
import runpy
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
from support.manual import read_page
from support.on_each_store import log, store
from support.polling import eventually
from support.providers import Providers, current, fail_over, providers, send, send_async, task

from effectlog import EffectLog, EffectLogWarning, RunFailed, RunHeld, effect

__all__ = ["log", "providers", "store"]


def load(file: Path, source: str, **names: Any) -> Any:
    """Save a program, and return its function ``body``."""
    file.write_text(source, encoding="utf-8")
    return runpy.run_path(str(file), {"send": send, "send_async": send_async, **names}, "shop")["body"]


# --- Calls from one line are a batch ------------------------------------------------------------------------

COLLECTS = """
def body(client):
    errors = []

    def try_send(name):
        try:
            return send(name)
        except ConnectionRefusedError as error:
            errors.append(error)
{}
    if errors:
        raise ExceptionGroup("unsent", errors)
"""
LIST = """
    [
        try_send("a"),
        try_send("b"),
    ]
"""
EITHER = """
    (
        try_send("a")
        or try_send("b")
    )
"""
LOOP = """
    for name in (
        "a",
        "b",
    ):
        try_send(
            name,
        )
"""
HANDLER = """
    try:
        send(
            "a",
        )
    except ConnectionRefusedError as error:
        errors.append(error)
        send(
            "b",
        )
"""


@pytest.mark.parametrize(
    ("options", "stop"),
    [({"on_divergence": "hold"}, "RunHeld"), ({"ignore": ["client"]}, "EffectConflict")],
    ids=["hold", "ignore"],
)
class TestOneLine:
    @pytest.fixture
    def retried(self, log: EffectLog, providers: Providers, tmp_path: Path, options: Any, stop: Any) -> Any:
        async def retry(calls: str, *, joined: bool) -> tuple[str, dict[str, int]]:
            """Return how the retry has ended after "a" was down once, and the requests of both attempts."""
            source = COLLECTS.format(calls)
            formatted = ast.unparse(ast.parse(source)) if joined else source
            sends = task(load(tmp_path / "shop.py", formatted), "caller", key="order", **options)
            providers.requests.clear()
            providers.down("a")
            with pytest.raises(RunFailed):
                await log.run(sends, "client")
            try:
                await log.run(sends, "client")
            except (RunHeld, RunFailed) as error:
                ended = "stopped" if stop in repr(error) else repr(error)
            else:
                ended = "succeeded"
            return ended, providers.requests.copy()

        return retry

    async def test_a_formatter_that_splits_a_batch_stops_its_retry(self, retried: Any) -> None:
        assert await retried(LIST, joined=True) == ("succeeded", {"a": 2, "b": 1})
        assert await retried(LIST, joined=False) == ("stopped", {"a": 1, "b": 1})

    async def test_a_formatter_that_joins_a_fail_over_has_both_providers_paid(self, retried: Any) -> None:
        assert await retried(EITHER, joined=False) == ("stopped", {"a": 1, "b": 1})
        with pytest.warns(EffectLogWarning, match=r"\[not-called\]"):
            assert await retried(EITHER, joined=True) == ("succeeded", {"a": 2, "b": 1})

    async def test_a_loop_is_retried_however_it_is_formatted(self, retried: Any) -> None:
        for joined in (True, False):
            assert await retried(LOOP, joined=joined) == ("succeeded", {"a": 2, "b": 1})

    async def test_a_fallback_in_the_handler_pays_once_however_it_is_formatted(self, retried: Any) -> None:
        for joined in (True, False):
            assert await retried(HANDLER, joined=joined) == ("stopped", {"a": 1, "b": 1})


# --- The source file tells ``except`` from ``finally`` ------------------------------------------------------

FALLS_BACK = """
import asyncio

async def body():
    try:
        try:
            async with asyncio.timeout(None) as limit:
                await asyncio.gather(charge_slowly(limit))
        finally:
            if cleans_up:
                await send_async("unlock")
            await until_answered()
    except caught:
        await send_async("b")
"""
SOURCES: dict[str, Callable[[Path], object]] = {
    "intact": lambda file: None,
    "missing": Path.unlink,
    "replaced": lambda file: file.write_text("# The next release has a new header.\n" * 5 + FALLS_BACK),
}


async def pay_late(log: EffectLog, file: Path, source: str, caught: type[Exception], cleans_up: bool) -> None:
    """Execute a task whose charge at "a" returns after its timeout, but before the ``except`` block."""
    answer = asyncio.Event()

    @effect(key="a", in_doubt="hold", not_applied=ConnectionRefusedError, ignore="limit")
    async def charge_slowly(limit: asyncio.Timeout) -> None:
        current.request("a")
        limit.reschedule(0)
        await answer.wait()

    async def until_answered() -> None:
        answer.set()
        await eventually(run.record, lambda record: all(one.state == "completed" for one in record.effects))

    names = {"charge_slowly": charge_slowly, "until_answered": until_answered}
    pays = task(load(file, FALLS_BACK, caught=caught, cleans_up=cleans_up, **names))
    SOURCES[source](file)
    run = await log.enqueue(pays)
    async with log.worker():
        await run.result(30)


def mistakes_the_clean_up(source: str, cleans_up: bool) -> Any:
    if source == "missing" and cleans_up:
        return pytest.warns(EffectLogWarning, match=r"\[fallback-in-doubt\]")
    return nullcontext()


@pytest.mark.parametrize(
    ("source", "cleans_up", "requests"),
    [
        ("intact", False, {"a": 1}),
        ("intact", True, {"a": 1, "unlock": 1}),
        ("missing", False, {"a": 1}),
        ("missing", True, {"a": 1, "unlock": 1, "b": 1}),
        ("replaced", False, {"a": 1, "b": 1}),
    ],
)
async def test_the_source_file_decides_whether_a_fallback_follows_a_late_result(
    log: EffectLog, providers: Providers, tmp_path: Path, source: str, cleans_up: bool, requests: Any
) -> None:
    with mistakes_the_clean_up(source, cleans_up):
        await pay_late(log, tmp_path / "shop.py", source, TimeoutError, cleans_up)
    assert providers.requests == requests


@pytest.mark.parametrize("source", SOURCES)
async def test_a_task_that_lets_its_timeout_out_pays_once_with_any_source_file(
    log: EffectLog, providers: Providers, tmp_path: Path, source: str
) -> None:
    with mistakes_the_clean_up(source, cleans_up=True):
        await pay_late(log, tmp_path / "shop.py", source, ConnectionRefusedError, cleans_up=True)
    assert providers.requests == {"a": 1, "unlock": 1}


# --- An exception's chain says what to retry ----------------------------------------------------------------


class NoReceipt(Exception):
    pass


def raises_after_the_handler() -> None:
    fail_over("a", "b")
    try:
        sent = send("receipt")
    except ConnectionRefusedError:
        sent = None
    if not sent:
        raise NoReceipt


async def test_an_error_raised_after_the_handler_lets_the_retry_pay_the_first_provider(
    log: EffectLog, providers: Providers
) -> None:
    providers.down("a", "receipt")
    with pytest.warns(EffectLogWarning, match=r"\[(another-way|not-called)\]") as seen:
        await log.run(task(raises_after_the_handler))
    assert "[another-way]" in str(seen[0].message)
    assert (providers.requests, providers.applied) == ({"a": 2, "b": 1, "receipt": 2}, ["b", "a", "receipt"])


async def test_an_error_raised_after_the_handler_holds_a_task_that_asks_first(
    log: EffectLog, providers: Providers
) -> None:
    providers.down("a", "receipt")
    with pytest.raises(RunHeld):
        await log.run(task(raises_after_the_handler, on_divergence="hold"))
    assert providers.requests == {"a": 1, "b": 1, "receipt": 1}


async def test_an_error_outside_any_effect_lets_the_retry_pay_the_first_provider_even_from_a_handler(
    log: EffectLog, providers: Providers
) -> None:
    def pay() -> None:
        if fail_over("a", "b") == "b":
            try:
                raise OSError("the printer is off")
            except OSError as error:
                raise NoReceipt from error

    providers.down("a")
    with pytest.warns(EffectLogWarning, match=r"\[(another-way|not-called)\]"):
        await log.run(task(pay))
    assert providers.applied == ["b", "a"]


@pytest.mark.parametrize("cause", [" from error", ""], ids=["as on the page", "without from"])
@pytest.mark.parametrize("mode", ["warn", "hold"])
async def test_an_error_raised_in_the_handler_keeps_the_retry_with_the_second_provider(
    log: EffectLog, providers: Providers, mode: str, cause: str
) -> None:
    section = read_page("reference/limits.md").split("## Outcomes that depend on how code is written\n")[1]
    example = section.split("```py\n")[1].split("```")[0].replace(" from error", cause)

    def pay() -> None:
        fail_over("a", "b")
        exec(example, {"send_receipt": lambda: send("receipt"), "NoReceipt": NoReceipt})

    providers.down("a", "receipt")
    await log.run(task(pay, on_divergence=mode))
    assert providers.requests == {"a": 1, "b": 1, "receipt": 2}
