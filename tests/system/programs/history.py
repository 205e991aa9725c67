"""All that has happened to one program, in an append-only file that its processes share."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from enum import StrEnum
from pathlib import Path
from typing import Any, NamedTuple

from system.programs.tree import Answer


class Kind(StrEnum):
    ATTEMPT = "attempt"
    ANSWER = "answer"
    APPLIED = "APPLIED"
    LENT = "lent"
    LENT_AGAIN = "lent again"
    GRANTED = "granted"
    """A person has given an operation its own approval."""
    CARD = "card"
    """Precedes a payment's answer. The detail is its card and its operation id."""
    DECLINED = "declined"
    """A call has raised this card's decline. The detail is the call's own cards."""
    LEAKED = "LEAKED"
    EXPIRED = "expired"
    DENIED = "denied"
    """A person has refused an operation's own approval."""
    APPROVED = "APPROVED"
    REJECTED = "REJECTED"
    """These two are the answers about another way. The detail of a rejection is the task that asked."""
    RETURNED = "returned"
    FAILED = "failed"
    STUCK = "STUCK"
    NOTE = "note"
    """Only for the reader."""


class Event(NamedTuple):
    kind: Kind
    name: str = ""
    detail: Any = ""

    def __str__(self) -> str:
        return f"{self.kind:9} {self.name:10} {self.detail}".rstrip()


class History:
    def __init__(self, path: Path) -> None:
        self.path = path
        path.touch()

    def add(self, kind: Kind, name: str = "", detail: Any = "") -> None:
        with self.path.open("ab", buffering=0) as file:  # One write, so lines don't mix.
            file.write(json.dumps([kind, name, detail]).encode() + b"\n")

    def read(self, kind: Kind | None = None) -> list[Event]:
        *lines, _unfinished = self.path.read_bytes().split(b"\n")
        events = map(Event._make, json.loads(b"[" + b",".join(lines) + b"]"))
        return [event for event in events if kind in (None, event.kind)]

    def progress(self) -> int:
        """Count the faults met and the operations applied. A run that goes round in circles adds neither."""
        faults = [
            event for event in self.read(Kind.ANSWER) if event.detail not in (Answer.OK, Answer.BAD_CARD)
        ]
        return len(faults) + len({event.name for event in self.read(Kind.APPLIED)})

    @contextmanager
    def locked(self) -> Iterator[None]:
        import fcntl  # Windows lacks it, and must still collect the tests.

        with self.path.open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            yield
