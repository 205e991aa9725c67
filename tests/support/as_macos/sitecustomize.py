"""Takes from Linux what macOS lacks, in every interpreter that finds this folder on its path.

``PYTHONPATH=$PWD/tests/support/as_macos pytest`` runs the tests so, and the processes that they start. What
macOS does differently stays unseen: APFS, ``F_FULLFSYNC``, kqueue, sleep and its own rules for a fork.
"""

import contextlib
import ctypes.util  # noqa: F401
import fcntl
import multiprocessing
import os
import resource
import select
import selectors
import socket
import sqlite3
import subprocess
import sys
import sysconfig
import time
import urllib.request  # noqa: F401
import uuid  # noqa: F401

# These choose their machinery by the platform's name when they are loaded, so they must still see Linux.
sysconfig.get_config_vars()
with contextlib.suppress(ImportError):
    import psutil  # noqa: F401

sys.platform = "darwin"
multiprocessing.set_start_method("spawn")
resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
selectors.DefaultSelector = selectors.PollSelector
for module, prefixes in (
    (fcntl, "F_OFD_"),
    (os, ("eventfd", "pidfd_", "memfd_")),
    (resource, "prlimit"),
    (select, "epoll"),
    (time, "CLOCK_BOOTTIME"),
):
    for name in [name for name in vars(module) if name.startswith(prefixes)]:
        delattr(module, name)

with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:  # noqa: PTH123
    BOOT = file.read()
_check_output, _connect = subprocess.check_output, sqlite3.connect


def _with_sysctl(command, **options):
    return BOOT if "kern.bootsessionuuid" in command else _check_output(command, **options)


def _slow_name(*_):
    raise TimeoutError("some Macs take half a minute to look up their own name")


def _defensive(*arguments, **options):
    """As Apple's own SQLite, which refuses to let a program edit the schema."""
    connection = _connect(*arguments, **options)
    connection.setconfig(sqlite3.SQLITE_DBCONFIG_DEFENSIVE)
    return connection


def _without_proc(event, arguments):
    """Only psutil may read /proc, since it has its own way on macOS."""
    reads = event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith("/proc/")
    if reads and not sys._getframe(1).f_globals["__name__"].startswith("psutil"):
        raise FileNotFoundError(arguments[0])


subprocess.check_output = _with_sysctl
socket.getfqdn = _slow_name
sys.addaudithook(_without_proc)
sqlite3.connect = _defensive
