"""Refuses a process whose threads gevent or eventlet has patched.

With green threads, any blocking call delays the heartbeat, and a thread that waits for another can hang
forever. effectlog can't keep its guarantees then. Patched sockets are safe if threads don't share them.
"""

from __future__ import annotations

import selectors
import socket
import sys
from typing import Any

from effectlog.errors import ConfigurationError

_UNPATCHED = ("threading", "thread", "queue", "selectors")
"""Modules that must not be patched. ``thread`` is eventlet's name for ``threading``."""


def refuse_green_threads() -> None:
    """Raise ConfigurationError if gevent or eventlet has patched threads or their blocking primitives."""
    gevent: Any = sys.modules.get("gevent.monkey")
    eventlet: Any = sys.modules.get("eventlet.patcher")
    # ``selectors`` falls back to ``poll`` if gevent patched ``select`` before ``selectors`` was imported.
    polls = selectors.DefaultSelector is getattr(selectors, "PollSelector", None)
    for name, is_patched in (
        ("gevent", getattr(gevent, "is_module_patched", None)),
        ("eventlet", getattr(eventlet, "is_monkey_patched", None)),
    ):
        if is_patched is None:
            continue
        patched = [module for module in _UNPATCHED if is_patched(module)]
        if is_patched("select") and polls:
            patched.append("select")
        if patched:
            raise ConfigurationError(
                f"{name} has patched this process's {', '.join(patched)}, and effectlog needs the real ones "
                "for its heartbeat and its store: open the log in a process without monkey patching "
                "(gunicorn: a worker class such as gthread)"
            )


def own_socket(made_elsewhere: socket.socket) -> socket.socket:
    """Rewrap a socket for the calling thread. Under gevent, a socket works only in its own thread."""
    return socket.socket(fileno=made_elsewhere.detach())
