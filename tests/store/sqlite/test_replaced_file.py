"""Danger: the file was deleted, moved or replaced under an open store.

What is acknowledged is seen by nobody.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from support.platforms import NO_MOVE, WINDOWS, not_on_windows

from effectlog import ConfigurationError, EffectLog, Retry, StoreError, StoreRefused, durable_task, effect
from effectlog.store.sqlite import file_guard

sent: list[int] = []


@pytest.fixture(autouse=True)
def _fresh() -> None:
    sent.clear()


@effect(key="send:{number}")
def send(number: int) -> None:
    sent.append(number)


@durable_task(retry=Retry(max_attempts=1))
def sends_twice(take_away: bool, path: str) -> None:
    send(1)
    if take_away:
        Path(path).unlink()
    send(2)


def deleted(path: Path) -> None:
    path.unlink()


def moved(path: Path) -> None:
    path.rename(path.with_name("moved.db"))


def moved_with_its_folder(path: Path) -> None:
    path.parent.rename(path.parent.with_name("elsewhere"))


def replaced(path: Path) -> None:
    copy = Path(shutil.copy(path, path.with_name("copy.db")))
    copy.replace(path)


def robbed_of_its_wal(path: Path) -> None:
    path.with_name(f"{path.name}-wal").unlink()


@pytest.mark.parametrize("what", [deleted, moved, moved_with_its_folder, replaced, robbed_of_its_wal])
@not_on_windows(NO_MOVE)
def test_nothing_is_acknowledged_any_more(tmp_path: Path, what: Callable[[Path], None]) -> None:
    folder = tmp_path / "data"
    folder.mkdir()
    with EffectLog(folder / "log.db") as log:
        log.sync.run(sends_twice, False, "")
        what(folder / "log.db")
        for _ in range(2):
            with pytest.raises(StoreError, match="was deleted, moved or replaced"):
                log.sync.enqueue(sends_twice, False, "")
        with pytest.raises(StoreError, match="was deleted, moved or replaced"):
            log.sync.run(sends_twice, False, "")
    assert sent == [1, 2]


@not_on_windows(NO_MOVE)
def test_no_effect_starts_any_more(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first one's outcome is tried until it is too late for it, which is made short here."""
    monkeypatch.setattr("effectlog._core.engine.batches.LATE", 0.2)
    path = tmp_path / "log.db"
    with EffectLog(path, lease=1.0) as log, pytest.raises(StoreError, match="was deleted, moved or replaced"):
        log.sync.run(sends_twice, True, str(path))
    assert sent == [1]


@pytest.mark.parametrize(
    ("store", "named"),
    [
        ("sqlite://", "names no file"),
        ("sqlite:///", "names no file"),
        ("sqlite:///orders.db?timeout=5", "write %3F"),
        ("~/orders.db", "a ~ that no shell expanded"),
        ("orders\0.db", "NUL"),
        ("a" * 300, "can't hold a store" if WINDOWS else "too long"),
    ],
)
def test_a_path_that_means_something_else_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, store: str, named: str
) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises((StoreRefused, ConfigurationError), match=named), EffectLog(store):
        pass
    assert list(tmp_path.iterdir()) == []


def test_the_name_of_a_file_may_hold_what_urls_may_not(tmp_path: Path) -> None:
    mark, escaped = ("", "") if WINDOWS else ("?", "%3F")  # No file's name has one there.
    path = tmp_path / f"100% ü{mark}#.db"
    with EffectLog(path) as log:
        log.sync.run(sends_twice, False, "")
    with EffectLog(f"sqlite:///{tmp_path}/100%25%20%C3%BC{escaped}%23.db") as log:
        assert len(log.sync.list_runs()) == 1


@pytest.mark.parametrize("statx", [None, lambda _: None], ids=["missing", "refused"])
@not_on_windows(NO_MOVE)
def test_without_statx(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, statx: object) -> None:
    with EffectLog(tmp_path / "log.db") as log:
        monkeypatch.setattr(file_guard, "_statx", lambda: statx)
        log.sync.enqueue(sends_twice, False, "")
        replaced(tmp_path / "log.db")
        with pytest.raises(StoreError, match="was deleted, moved or replaced"):
            log.sync.enqueue(sends_twice, False, "")
