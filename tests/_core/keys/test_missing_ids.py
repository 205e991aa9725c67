"""Danger: an id in a run key is missing, so a second payment gets the first one's receipt without a word."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from typing import Any

import pytest

from effectlog import EffectLog, EffectLogWarning, durable_task


@pytest.fixture
def log() -> Iterator[EffectLog]:
    with EffectLog(":memory:") as log:
        yield log


def declared(key: Any, **options: Any) -> Any:
    @durable_task(key=key, name=uuid.uuid4().hex, **options)
    def top_up(request: Any = None) -> None: ...

    return top_up


MISSING = [
    ("{request}", "{request?}", None),
    ("{request}", "{request?}", ""),
    ("{request}", "{request?}", " "),
    ("{request}", "{request?}", str(None)),
    ("{request!r}", "{request?!r}", ""),
    ("{request!s:>8}", "{request?!s:>8}", None),
    ("{request[id]}", "{request[id]?}", {"id": None}),
]


@pytest.mark.parametrize(("required", "optional", "value"), MISSING)
def test_a_missing_part_warns_once_and_an_optional_one_has_the_same_key(
    log: EffectLog, recwarn: pytest.WarningsRecorder, required: str, optional: str, value: Any
) -> None:
    strict, lenient = declared(f"top-up:{required}:1"), declared(f"top-up:{optional}:1")
    strict(value)
    (warning,) = recwarn
    assert f"write {optional.partition('?')[0]}?}}" in str(warning.message)
    assert warning.filename == __file__
    for task in (strict, lenient, lenient):
        task(value)
    assert len(recwarn) == 1
    assert [run.idempotency_key for run in log.sync.list_runs()] == [
        f"top-up:{required}:1".format(request=value)
    ] * 2


def test_where_warnings_are_errors_each_call_without_the_id_is_refused(log: EffectLog) -> None:
    top_up = declared("top-up:{request}")
    for call in (top_up, lambda: log.sync.enqueue(top_up)):
        with pytest.raises(EffectLogWarning, match=r"\{request\} is None or empty"):
            call()
    assert log.sync.list_runs() == []


@pytest.mark.parametrize("value", [0, False, "Nonesuch"])
@pytest.mark.parametrize("key", ["top-up:{request}", lambda request: f"top-up:{request}"])
def test_a_value_that_is_there_does_not_warn(log: EffectLog, recwarn: Any, key: Any, value: Any) -> None:
    top_up = declared(key)
    assert [log.sync.enqueue(top_up, value).created for _ in range(2)] == [True, False]
    assert not recwarn


@pytest.mark.parametrize("way", ["callable", "with_options", "once", "beside a template", "emit"])
def test_a_key_that_the_caller_has_built_from_none_warns_at_its_first_repeat(recwarn: Any, way: str) -> None:
    key, event = f"top-up:ann:{None}", uuid.uuid4().hex
    by_callable, top_up, by_template = (
        declared(lambda: key),
        declared(None, on=event),
        declared("t:{request}"),
    )
    with EffectLog(":memory:") as log:
        call = {
            "callable": by_callable,
            "with_options": lambda: log.sync.enqueue(top_up.with_options(idempotency_key=key)),
            "once": lambda: top_up.once(key),
            "beside a template": lambda: by_template.once(key),
            "emit": lambda: log.sync.emit(event, 5, idempotency_key=key),
        }[way]
        call()
        assert not recwarn
        call()
        call()
    (warning,) = recwarn
    assert ("has the part None" in str(warning.message), warning.filename) == (True, __file__)
