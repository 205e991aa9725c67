"""The line on standard error that shows a terminal how far long work has come.

Click formats the bar, and this module draws it. Click itself would redraw only when the count changes, leave
the finished bar on the screen, and leave the cursor hidden if the process is killed.
"""

from __future__ import annotations

import io
import threading
import time
import warnings
from collections.abc import Iterator, Sequence
from typing import Self

import click

from effectlog.cli.output import is_piped, progress_hidden, progress_line, stderr_is_terminal

_INTERVAL = 0.1
"""Seconds between redraws."""


class Progress:
    """Shows the current step of the work in a ``with`` block, on a terminal and outside a pipeline.

    A thread redraws the line, so that the elapsed time moves on even while the work blocks.
    """

    def __init__(self, label: str) -> None:
        self._label, self._done, self._total = label, 0, 0
        self._began = time.monotonic()
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._keep_drawing, name="effectlog-progress", daemon=True)
        self._visible = stderr_is_terminal() and not is_piped()
        self._show_warning = warnings.showwarning

    def __enter__(self) -> Self:
        if self._visible:
            warnings.showwarning = progress_hidden()(self._show_warning)
            self._thread.start()
            self._draw()
        return self

    def __exit__(self, *_: object) -> None:
        if self._visible:
            self._ended.set()
            progress_line.show("")
            warnings.showwarning = self._show_warning
            self._thread.join()

    def show(self, label: str, done: int = 0, total: int = 0) -> None:
        """Set the step and its count. With a total, the step gets a bar."""
        with progress_line.lock:
            is_new = label != self._label
            self._label, self._done, self._total = label, done, total
            if is_new:
                self._draw()

    def advance(self) -> None:
        self._done += 1

    def each[T](self, label: str, items: Sequence[T]) -> Iterator[T]:
        """Yield the items, and count each when the next is taken."""
        self.show(label, 0, len(items))
        for item in items:
            yield item
            self.advance()

    def _keep_drawing(self) -> None:
        while not self._ended.wait(_INTERVAL):
            self._draw()

    def _draw(self) -> None:
        with progress_line.lock:
            if self._visible and not self._ended.is_set():
                parts = self._label, self._count(), f"{int(time.monotonic() - self._began)} s"
                progress_line.show("  ".join(filter(None, parts)))

    def _count(self) -> str:
        if not self._total:
            return f"{self._done:,} so far" if self._done else ""
        # More runs may match a filter by now than were counted.
        bar = click.progressbar(
            length=max(self._total, self._done), show_pos=True, width=20, file=io.StringIO()
        )
        bar.update(self._done)
        return bar.format_progress_line().strip()
