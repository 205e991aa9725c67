"""Estimates the server's time, which all hosts use instead of their own.

Transactions read the server's time, and the local monotonic clock advances the estimate in between. Hosts
with different clocks therefore agree, to within a round trip, on when a request was sent.
"""

from __future__ import annotations

import logging
import socket
import uuid
from functools import cached_property

from effectlog.clock import WALL_CLOCK, SystemClock

logger = logging.getLogger("effectlog")

_SET = 10.0
"""Seconds the server's clock may gain between readings without a warning, as responses can be slow."""


class ServerClock(SystemClock):
    """The host's clocks, except that wall time follows the server once ``seen`` has been called."""

    def __init__(self) -> None:
        self._ahead: float | None = None
        self._last = 0.0, 0.0
        """The last server time, paired with the local boot clock, which keeps running during suspend."""

    @cached_property
    def identity(self) -> str:
        """Windows only counts its boots, so add the host. Clones may share a name, but not a network card."""
        boot = super().identity
        is_shared = boot.startswith(("boot-", WALL_CLOCK))
        return f"{boot}/{socket.gethostname()}/{uuid.getnode():x}" if is_shared else boot

    def seen(self, server_now: float) -> None:
        """Record a fresh reading of the server's clock, and warn if the clock jumped forward."""
        then, here_then = self._last
        self._last = server_now, self.boot()
        forward = server_now - then - (self._last[1] - here_then)
        if self._ahead is not None and forward > _SET:
            logger.warning(
                "effectlog: the server's clock was set forward by %.0f s, so leases expire that much "
                "earlier: active runs may be taken over as after a crash. Slew the clock, don't step it",
                forward,
            )
        self._ahead = server_now - self.monotonic()

    def wall(self) -> float:
        return super().wall() if self._ahead is None else self.monotonic() + self._ahead
