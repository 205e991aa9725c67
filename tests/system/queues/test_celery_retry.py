"""Danger: Celery's ``retry()`` inside a durable task schedules nothing, and the work is dropped."""

from __future__ import annotations

import linecache
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import celery
import pytest

from effectlog import EffectLog, EffectLogWarning, Retry, durable_task, effect


@pytest.fixture
def app() -> Iterator[celery.Celery]:
    with celery.Celery(broker="memory://", set_as_current=False) as made:
        yield made


@pytest.fixture
def log(tmp_path: Path) -> Iterator[EffectLog]:
    with EffectLog(tmp_path / "runs.db", check_store=False) as opened:
        yield opened


@pytest.mark.parametrize("retry", ["caller", Retry(max_attempts=2, delay=0.0)], ids=["caller", "own"])
@pytest.mark.parametrize("error", [None, OSError])
@pytest.mark.parametrize("inside", ["body", "resend", "hold"])
@pytest.mark.parametrize("call", ["plain", "once", "run"])
def test_the_line_that_calls_retry_gets_one_warning(
    app: celery.Celery, log: EffectLog, call: str, inside: Any, error: Any, retry: Any
) -> None:
    def give_up() -> None:
        raise send.retry(exc=error and error("busy"))

    name = f"{call} {inside} {bool(error)} {retry == 'caller'}"
    step = give_up if inside == "body" else effect(name=name, key="mail", in_doubt=inside)(give_up)

    @durable_task(name=name, key="mail", retry=retry)
    def deliver() -> None:
        step()

    calls = {"plain": deliver, "once": lambda: deliver.once("mail"), "run": lambda: log.sync.run(deliver)}

    @app.task(shared=False)
    def send() -> None:
        calls[call]()

    with pytest.warns(EffectLogWarning) as caught:
        send.apply()
    (warning,) = (one for one in caught if "retry() scheduled nothing" in str(one.message))
    assert "raise send.retry(" in linecache.getline(warning.filename, warning.lineno)


def test_an_eager_task_that_uses_up_its_own_retries_gets_no_warning(
    app: celery.Celery, log: EffectLog, recwarn: pytest.WarningsRecorder
) -> None:
    @app.task(shared=False)
    def eager() -> None:
        raise eager.retry(exc=OSError("busy"), max_retries=0)

    @durable_task(key="mail", retry="caller")
    def applies() -> None:
        eager.apply(throw=True)

    with pytest.raises(OSError, match="busy"):
        applies()
    assert not [one for one in recwarn if one.category is EffectLogWarning]
