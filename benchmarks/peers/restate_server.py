"""A Restate server for one measurement: empty, on loopback only, and with its telemetry off."""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache

import psutil

HOST = "127.0.0.1"
_VARIABLE = "EFFECTLOG_BENCH_RESTATE"
_PARTITIONS = 1
"""Partitions spread work over cores and nodes. On two cores, 4 or its default of 24 gained nothing."""
_OWN_NETWORK = ("unshare", "--net", "--map-root-user", "sh", "-c", 'ip link set lo up && exec "$@"', "sh")


@dataclass(frozen=True, slots=True)
class Server:
    process: subprocess.Popen[bytes]
    ingress: str
    admin: str
    service_port: int
    """A free port for the service that it calls."""


def missing() -> str | None:
    if _program():
        return None
    return f"npm install @restatedev/restate-server, then put restate-server on PATH or in {_VARIABLE}"


@cache
def offline() -> tuple[str, ...]:
    """A command prefix that leaves a process no network but its own loopback, where the system allows it.

    The server asks GitHub for its latest release at every start, and has no option against that.
    """
    with contextlib.suppress(OSError, subprocess.CalledProcessError):
        subprocess.run([*_OWN_NETWORK, "true"], check=True, capture_output=True)
        return _OWN_NETWORK
    print(
        "No network namespace is available: Restate will ask GitHub for its latest release.", file=sys.stderr
    )
    return ()


@contextlib.contextmanager
def started() -> Iterator[Server]:
    """Does not wait until the server answers."""
    program = _program()
    assert program, missing()
    node, ingress, admin, service = _free_ports(4)
    with tempfile.TemporaryDirectory(prefix="restate-", ignore_cleanup_errors=True) as folder:
        # Nothing else is inherited: a user's own settings could name a proxy, a cluster or a collector.
        environment = {
            "PATH": os.environ.get("PATH", os.defpath),
            "RESTATE_DISABLE_TELEMETRY": "true",
            "RESTATE_BASE_DIR": folder,
            "RESTATE_LISTEN_MODE": "tcp",
            "RESTATE_BIND_IP": HOST,
            "RESTATE_ADVERTISED_HOST": HOST,
            "RESTATE_BIND_ADDRESS": f"{HOST}:{node}",
            "RESTATE_ADVERTISED_ADDRESS": f"http://{HOST}:{node}",
            "RESTATE_INGRESS__BIND_ADDRESS": f"{HOST}:{ingress}",
            "RESTATE_ADMIN__BIND_ADDRESS": f"{HOST}:{admin}",
            "RESTATE_DEFAULT_NUM_PARTITIONS": str(_PARTITIONS),
            "RESTATE_LOG_FILTER": "error,octocrab=off",  # Its release check fails without a network.
        }
        with subprocess.Popen([program, "--no-logo"], env=environment, stdout=2) as process:
            try:
                yield Server(process, f"http://{HOST}:{ingress}", f"http://{HOST}:{admin}", service)
            finally:
                _kill(process)


def _kill(process: subprocess.Popen[bytes]) -> None:
    """Its data is of no further use. npm's command is a script with the server as its child."""
    if process.poll() is None:
        for child in psutil.Process(process.pid).children(recursive=True):
            with contextlib.suppress(psutil.NoSuchProcess):
                child.kill()
        process.kill()


def _program() -> str | None:
    return shutil.which(os.environ.get(_VARIABLE, "restate-server"))


def _free_ports(count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server((HOST, 0))).getsockname()[1] for _ in range(count)]
