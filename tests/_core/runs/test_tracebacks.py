"""An error that leaves a plain call shows the user's frames and the cure, and none of effectlog's frames."""

from __future__ import annotations

import asyncio
import re
import traceback
from collections.abc import Iterator
from pathlib import Path

import pytest

from effectlog import EffectLog, EncodingError, IdempotencyConflict, RunHeld, durable_task, effect
from effectlog._core.runs.plain_call import PlainCall

ERRORS = {"declined": PermissionError, "down": ConnectionRefusedError, "slow": TimeoutError}
declared = effect(key="charge", in_doubt="hold", final=PermissionError, not_applied=ConnectionRefusedError)


@declared
def charge(weather: str) -> None:
    raise ERRORS[weather](f"the bank is {weather}")


@declared
async def charge_async(weather: str) -> None:
    raise ERRORS[weather](f"the bank is {weather}")


@durable_task(key="order", retry="caller")
def pay(weather: str) -> None:
    charge(weather)


@durable_task(key="order", retry="caller")
async def pay_async(weather: str) -> None:
    await charge_async(weather)


@pytest.fixture(autouse=True)
def log(tmp_path: Path) -> Iterator[EffectLog]:
    with EffectLog(tmp_path / "shop.db") as log:
        yield log


def printed(task, argument: object, kind: type[Exception]) -> str:
    async def awaited():
        with pytest.raises(kind) as raised:
            await task(argument)
        return raised

    if task is pay_async:
        raised = asyncio.run(awaited())
    else:
        with pytest.raises(kind) as raised:
            task(argument)
    return "".join(traceback.format_exception(raised.value))


def files(text: str) -> set[str]:
    return {Path(file).name for file in re.findall(r'File "(.*)", line', text)}


@pytest.mark.parametrize("task", [pay, pay_async], ids=["def", "async def"])
class TestOnlyTheUsersFrames:
    @pytest.mark.parametrize(
        ("weather", "cure"), [("declined", "a new key"), ("down", "call the task again")]
    )
    def test_a_failure_ends_with_its_cure(self, task, weather: str, cure: str) -> None:
        text = printed(task, weather, ERRORS[weather])
        assert files(text) == {"test_tracebacks.py"}
        assert all(line in text for line in ("task(argument)", ", in pay", "raise ERRORS"))
        assert cure in text.splitlines()[-1]

    def test_a_hold_names_its_cause(self, task) -> None:
        text = printed(task, "slow", RunHeld)
        assert files(text) == {"test_tracebacks.py"}
        assert "raised TimeoutError and is in doubt" in text
        assert text.endswith("The cause: TimeoutError: the bank is slow\n")

    def test_a_refusal(self, task) -> None:
        assert files(printed(task, object(), EncodingError)) == {"test_tracebacks.py"}
        printed(task, "down", ConnectionRefusedError)
        assert files(printed(task, "slow", IdempotencyConflict)) == {"test_tracebacks.py"}

    def test_but_a_fault_of_effectlog_keeps_its_frames(self, task, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.delattr(PlainCall, "_check_caller")
        assert "plain_call.py" in files(printed(task, "down", AttributeError))


def test_log_sync_shows_only_the_method_that_was_called(log: EffectLog) -> None:
    text = printed(lambda weather: log.sync.run(pay, weather), "slow", RunHeld)
    assert files(text) == {"test_tracebacks.py", "log.py"}
