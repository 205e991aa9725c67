"""Stops a worker on SIGTERM or SIGINT.

Handlers are installed with ``signal.signal``, because Windows loops lack ``add_signal_handler``. A blocked
event loop handles no signals, and the OS may deliver a signal to any thread. A dedicated thread therefore
reads Python's wakeup socket, counts the signals and wakes the loop. After a second signal, the process
exits within ``LEAVE_WITHIN`` seconds unless the worker shut down cleanly. SIGTERM stays handled until the
log has closed, so that its default action can't kill the process during the close.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import Any

from effectlog._base.internals.forks import on_fork
from effectlog._core.engine.green_threads import own_socket
from effectlog.errors import ConfigurationError, EffectLogError

LEAVE_WITHIN = 1.2
"""Seconds after a second signal until the process is forced to exit, even if code is still running."""
_GIVE_BACK_WITHIN = 0.4
"""Seconds allowed for marking the runs as released in the store before a forced exit."""
_NUMBERS = [signal.SIGTERM, signal.SIGINT]
if sys.platform == "win32":
    _NUMBERS.append(signal.SIGBREAK)  # On Windows, other processes can send SIGBREAK but not SIGTERM.


class Signals:
    """A context manager that handles SIGTERM and SIGINT for the running loop: drain, then exit.

    ``await next()`` returns the next signal. ``drain`` is called on the first signal, even if the loop is
    blocked. ``give_back`` is called before a forced exit. Both callbacks run on other threads.

    If SIGTERM ended the block and has no other handler, it stays handled until ``let_go(engine)``. Raises
    ConfigurationError outside the main thread, because Python handles signals only on that thread. Also
    raises it if another instance is active, because a signal has only one handler.
    """

    taking: Signals | None = None

    def __init__(self, drain: Callable[[], object], give_back: Callable[[], None], engine: object) -> None:
        self.engine = engine
        self.serving = False
        self._drain = drain
        self._give_back = give_back
        self._loop = asyncio.get_running_loop()
        self._received: asyncio.Queue[int] = asyncio.Queue()
        self.earlier: dict[int, Any] = {}
        self._loops_fd = -1
        self._end_at: float | None = None
        self._signalled_twice = self._left = self._in_order = self._terminated = False

    def __enter__(self) -> Signals:
        if Signals.taking is not None and not Signals.taking.serving:
            Signals.taking.close()
        if Signals.taking is not None or threading.current_thread() is not threading.main_thread():
            raise ConfigurationError(
                "serve() handles the process's signals, so only one worker at a time can call it, on the "
                "main thread; wrap that call in 'async with log.worker():' for each additional worker"
            )
        with contextlib.ExitStack() as undo:
            self._reads, self._written = socket.socketpair()
            undo.callback(self._reads.close)
            undo.callback(self._written.close)
            self._written.setblocking(False)
            undo.callback(self._restore_all)
            for number in _NUMBERS:
                self.earlier[number] = signal.signal(number, self._handle)
                if sys.platform != "win32":
                    signal.siginterrupt(number, False)  # Like asyncio, restart interrupted system calls.
            self._loops_fd = signal.set_wakeup_fd(self._written.fileno())
            undo.callback(signal.set_wakeup_fd, self._loops_fd)
            threading.Thread(target=self._watch, name="effectlog-signals", daemon=True).start()
            # Setup succeeded. After a failure, the stack undoes it so that another worker can serve.
            undo.pop_all()
        Signals.taking = self
        self.serving = True
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.serving = False
        self._in_order = self._left or self._end_at is None
        would_end = self.earlier[signal.SIGTERM] is signal.SIG_DFL
        if kind is None and self._terminated and would_end:
            self._restore(signal.SIGINT)
        else:
            self._left = self._in_order
            self.close()

    def closed(self) -> None:
        """Stop handling signals after the log has closed without a forced exit."""
        if self._in_order:
            self.left()
        self.close()

    def close(self) -> None:
        Signals.taking = None
        signal.set_wakeup_fd(-1 if self._loop.is_closed() else self._loops_fd)
        self._restore_all()
        self._written.close()

    def leave_to_the_parent(self) -> None:
        """Restore the handlers in a forked child, so its signals don't reach the parent's shared socket."""
        Signals.taking = None
        signal.set_wakeup_fd(-1)
        self._restore_all()

    def _restore_all(self) -> None:
        for number in list(self.earlier):
            self._restore(number)

    def _restore(self, number: int) -> None:
        handler = self.earlier.pop(number)
        # None means that the handler was installed outside Python and can't be restored.
        signal.signal(number, signal.SIG_DFL if handler is None else handler)

    def _handle(self, number: int, _frame: FrameType | None) -> None:
        try:
            self._loop.call_soon_threadsafe(self._received.put_nowait, number)
        except RuntimeError:  # The loop was closed, but the log never was.
            self.close()
            signal.raise_signal(number)

    async def next(self) -> int:
        number = await self._received.get()
        self._terminated |= number == signal.SIGTERM
        return number

    def left(self) -> None:
        """Cancel the forced exit, unless a second signal arrived and a non-daemon thread is still alive."""
        self._left = not self._signalled_twice or not _others_keep_the_process()

    def _watch(self) -> None:
        count = 0
        self._reads = own_socket(self._reads)
        with self._reads:
            while (received := self._receive()) != b"":
                before, count = count, count + sum(number in _NUMBERS for number in received)
                if count > before:
                    self._signalled_twice = count > 1
                    if self._signalled_twice:
                        self._count_down()
                    else:
                        with contextlib.suppress(EffectLogError):  # A stopped engine starts no effects.
                            self._drain()
                self._wake(received)
        # Code that doesn't stop would block interpreter shutdown, so exit without waiting for it.
        if self._end_at is not None and not self._left:
            time.sleep(max(0.0, self._end_at - time.monotonic()))
            last = threading.Thread(target=self._give_back, daemon=True)
            last.start()
            last.join(_GIVE_BACK_WITHIN)
            os._exit(128 + signal.SIGTERM)

    def _count_down(self) -> None:
        if self._end_at is None or self._left:
            # While the log closes, no task code is left, but the countdown is needed as closing may hang.
            self._left = self._left and self.serving
            self._end_at = time.monotonic() + LEAVE_WITHIN

    def _wake(self, received: bytes) -> None:
        """Wake the main thread to run its handlers, and forward other signals to the event loop."""
        with contextlib.suppress(RuntimeError):  # The loop is closed.
            self._loop.call_soon_threadsafe(lambda: None)
        others = received.translate(None, bytes(_NUMBERS))
        with contextlib.suppress(OSError):  # The loop's wakeup descriptor is missing or full.
            os.write(self._loops_fd, others)

    def _receive(self) -> bytes:
        """Return the next signal numbers, or no bytes once the socket closes or the countdown expires."""
        while True:
            left = None if self._end_at is None else max(0.001, self._end_at - time.monotonic())
            self._reads.settimeout(left)
            try:
                return self._reads.recv(64)
            except TimeoutError:
                if not self._left:
                    return b""
                self._end_at = None


def _in_forked_child() -> None:
    if Signals.taking is not None:
        Signals.taking.leave_to_the_parent()


on_fork(after_in_child=_in_forked_child)


def replace_default(handler: Callable[..., object]) -> None:
    """Have ``let_go`` install this handler for SIGTERM, so that the default action never returns."""
    if Signals.taking is not None:
        Signals.taking.earlier[signal.SIGTERM] = handler


def let_go(engine: object) -> None:
    """Restore the original signal handlers after this engine's log has closed."""
    signals = Signals.taking
    if signals is None or signals.engine is not engine or signals.serving:
        return
    if threading.current_thread() is threading.main_thread():
        signals.closed()


def _others_keep_the_process() -> bool:
    """Whether a live thread would delay interpreter exit, such as a thread of ``asyncio.to_thread``."""
    here = (threading.main_thread(), threading.current_thread())
    return any(not thread.daemon and thread not in here for thread in threading.enumerate())
