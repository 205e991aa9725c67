"""``log.sync`` has what the log has: the same parameters, defaults and types, with blocking twins where it
awaits."""

from __future__ import annotations

import inspect
import re
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from effectlog import ConfigurationError, EffectLog, Run, Within, Worker
from effectlog.log import SyncLog
from effectlog.sync import SyncRun, SyncWithin, SyncWorker

TWINS = {EffectLog: SyncLog, Run: SyncRun, Worker: SyncWorker, Within: SyncWithin}
ONLY_ASYNC = {
    EffectLog: {"run_service", "sync"},
    Worker: {"serve", "release", "abandon", "name", "inherited"},  # ``with`` drains or releases.
    Within: {"apply", "blocking", "read"},  # For the enqueuer.
}
ONLY_SYNC: dict[type, set[str]] = {}


def public(cls: type) -> set[str]:
    return {name for name in dir(cls) if not name.startswith("_")}


def spelled(annotation: object) -> str:
    """An annotation without its modules, because some modules evaluate theirs and others keep text."""
    text = annotation if isinstance(annotation, str) else inspect.formatannotation(annotation)
    return re.sub(r"\b([a-z_]+\.)+", "", text)


def parameters(signature: inspect.Signature) -> list[inspect.Parameter]:
    return [one.replace(annotation=spelled(one.annotation)) for one in signature.parameters.values()]


def blocking(annotation: object) -> str:
    """An annotation as the sync face should have it."""
    return re.sub(r"\b(Run|Worker|Within)\b(?=\[|$)", r"Sync\1", spelled(annotation))


@pytest.mark.parametrize("cls", TWINS)
def test_what_one_face_has_the_other_has(cls: type) -> None:
    assert public(cls) - ONLY_ASYNC.get(cls, set()) == public(TWINS[cls]) - ONLY_SYNC.get(cls, set())


@pytest.mark.parametrize(
    ("cls", "name"),
    [
        (cls, name)
        for cls, twin in TWINS.items()
        for name in sorted(public(cls) & public(twin))
        if inspect.isfunction(inspect.getattr_static(cls, name))
    ],
)
def test_a_method_takes_and_returns_the_same_on_both(cls: type, name: str) -> None:
    wanted = inspect.signature(getattr(cls, name))
    found = inspect.signature(getattr(TWINS[cls], name))
    assert parameters(found) == parameters(wanted)
    assert spelled(found.return_annotation) == blocking(wanted.return_annotation)
    assert inspect.getdoc(getattr(TWINS[cls], name))
    assert getattr(TWINS[cls], name).__qualname__ == f"{TWINS[cls].__name__}.{name}"
    assert not inspect.iscoroutinefunction(inspect.unwrap(getattr(TWINS[cls], name)))


def test_a_patched_async_method_takes_effect(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    purge = AsyncMock(return_value=7)
    with EffectLog(tmp_path / "log.db") as log:
        monkeypatch.setattr(log, "purge", purge)
        assert log.sync.purge(older_than=3) == 7
    purge.assert_awaited_once_with(older_than=3)


async def test_a_blocking_call_in_a_coroutine_names_what_to_await(tmp_path: Path) -> None:
    log = EffectLog(tmp_path / "log.db")
    with pytest.raises(ConfigurationError, match=re.escape("'await log.purge(...)'")):
        log.sync.purge(3)
    with pytest.raises(ConfigurationError, match=re.escape("'await log.list_schedules()'")):
        log.sync.list_schedules()
