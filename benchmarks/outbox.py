"""Django's mail outbox, beside django-mailer and the bare SMTP backend.

    python -m benchmarks.outbox [--store both] [--mails MAILS] [--starttls]

A caller sends half of the mails outside a transaction, and half in an ``atomic()`` block each. Then the
system's own command delivers them. Delivery counts from the first mail at the server to the last, so it
excludes the start-up. Both queues sync every commit, and use WAL on SQLite. Prints medians of the rounds.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import os
import re
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager, nullcontext
from pathlib import Path
from statistics import mean, median
from typing import Any, NamedTuple

import django
import psutil
from aiosmtpd.smtp import SMTP
from django.conf import settings
from django.core.mail import send_mail
from django.core.management import call_command
from django.db import connection, transaction

from benchmarks.failure_window.server import server
from benchmarks.throughput.place import Place


class System(NamedTuple):
    name: str
    backend: str
    apps: tuple[str, ...] = ()
    command: str = ""


BARE = System("bare SMTP", "django.core.mail.backends.smtp.EmailBackend")
MAILER = System("django-mailer", "mailer.backend.DbBackend", ("mailer",), "runmailer")
OUTBOX = System("outbox", "effectlog.django.outbox.EmailBackend", ("effectlog.django",), "effectlog_worker")
TIMES = ("view, ms", "in atomic(), ms", "delivery, s", "worker's CPU, s", "start-up, s")
MEMORY = ("caller", "worker")
TEXT = "Thank you for your order. We will write again when it is on its way.\n" * 15
HTML = "".join(f'<p style="margin: 0 0 1em; color: #222">{line}</p>\n' for line in TEXT.splitlines() * 2)
CERTIFY = "openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out trusted/cert.pem -subj /CN=test -addext"
SPAWN = multiprocessing.get_context("spawn")
Figures = dict[str, float]


class Inbox:
    """The SMTP server. Other processes read its counts and times."""

    def __init__(self) -> None:
        self.mails, self.distinct, self.first, self.last = (SPAWN.RawValue("d") for _ in range(4))
        self.subjects: set[bytes] = set()

    async def handle_DATA(self, _server: Any, _session: Any, envelope: Any) -> str:  # noqa: N802 - aiosmtpd's
        self.subjects.update(re.findall(rb"Subject: Order \d+", envelope.content))
        self.last.value = time.monotonic()
        self.first.value = self.first.value or self.last.value
        self.mails.value += 1
        self.distinct.value = len(self.subjects)
        return "250 OK"

    def serve(self, listener: socket.socket, keys: Path | None) -> None:
        loop, tls = asyncio.new_event_loop(), None
        if keys:
            tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            tls.load_cert_chain(keys / "trusted/cert.pem", keys / "key")
        loop.run_until_complete(
            loop.create_server(lambda: SMTP(self, hostname="test", tls_context=tls, loop=loop), sock=listener)
        )
        loop.run_forever()


@contextmanager
def running(function: Callable[..., None], *arguments: Any) -> Iterator[psutil.Process]:
    (process := SPAWN.Process(target=function, args=arguments)).start()
    try:
        yield psutil.Process(process.pid)
    finally:
        process.terminate()
        process.join()


def database(url: str) -> dict[str, Any]:
    if "://" not in url:
        options = {"transaction_mode": "IMMEDIATE"}
        return {"ENGINE": "django.db.backends.sqlite3", "NAME": url, "OPTIONS": options}
    from psycopg.conninfo import conninfo_to_dict  # noqa: PLC0415 - it would add to the memory on SQLite

    parts = {name.upper().removeprefix("DB"): value for name, value in conninfo_to_dict(url).items()}
    return {"ENGINE": "django.db.backends.postgresql", **parts}


def set_up(project: dict[str, Any], folder: Path) -> None:
    os.dup2(log := os.open(folder / "log", os.O_WRONLY | os.O_CREAT | os.O_TRUNC), 1)
    os.dup2(log, 2)
    os.chdir(tempfile.mkdtemp(dir=folder))  # For django-mailer's lock file.
    os.environ["SSL_CERT_DIR"] = str(folder / "trusted")  # The system's bundle is still loaded.
    settings.configure(**project)
    django.setup()
    if connection.vendor == "sqlite":
        connection.cursor().executescript("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL")


def megabytes(process: psutil.Process) -> float:
    return process.memory_info().rss / 1e6


def call(project: dict[str, Any], folder: Path, mails: int) -> Figures:
    """Send as views do. The first tenth warms up, and isn't timed."""
    set_up(project, folder)
    call_command("migrate")
    waits, warm, half = [], mails // 10, mails // 2
    for n in range(mails):
        began = time.perf_counter()
        with nullcontext() if n < half else transaction.atomic():
            send_mail(f"Order {n}", TEXT, "shop@example.com", [f"buyer{n}@example.com"], html_message=HTML)
        waits.append(1000 * (time.perf_counter() - began))
        if n == warm:
            early = megabytes(psutil.Process())
    times = {"view, ms": mean(waits[warm:half]), "in atomic(), ms": mean(waits[half:])}
    return times | {"caller early": early, "caller late": megabytes(psutil.Process())}


def work(project: dict[str, Any], folder: Path, command: str) -> None:
    set_up(project, folder)
    call_command(command)


def watch(worker: psutil.Process, inbox: Inbox, mails: int, log: Path) -> Figures:
    began, cpu, memory = time.monotonic(), [], []
    for count in (1, mails // 10, mails):
        while inbox.distinct.value < count:
            assert time.monotonic() < max(began, inbox.last.value) + 60, log.read_text()
            time.sleep(0.01)
        cpu.append(sum(worker.cpu_times()[:2]))
        memory.append(megabytes(worker))
    times = {"worker's CPU, s": cpu[2] - cpu[0], "start-up, s": inbox.first.value - began}
    return times | {"worker early": memory[1], "worker late": memory[2]}


def one_round(place: Place, system: System, mails: int, starttls: bool) -> Figures:
    """Deliver the mails with a new database and new processes, and check that each arrived once."""
    url, inbox, folder = asyncio.run(place.url()), Inbox(), place.folder
    listener = socket.create_server(("127.0.0.1", 0))
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # Or each EHLO waits for a delayed ACK.
    project = {
        "DATABASES": {"default": database(url)},
        "INSTALLED_APPS": system.apps,
        "EMAIL_BACKEND": system.backend,
        "EMAIL_HOST": "127.0.0.1",
        "EMAIL_PORT": listener.getsockname()[1],
        "EMAIL_USE_TLS": starttls,
    }
    with listener, running(inbox.serve, listener, folder if starttls else None):
        with ProcessPoolExecutor(1, SPAWN) as caller:
            figures = caller.submit(call, project, folder, mails).result()
        if system.command:
            assert not inbox.mails.value, "a mail was sent directly"
            with running(work, project, folder, system.command) as worker:
                figures |= watch(worker, inbox, mails, folder / "log")
    assert inbox.mails.value == inbox.distinct.value == mails
    asyncio.run(place.drop(url))
    return figures | {"delivery, s": inbox.last.value - inbox.first.value}


def measure(place: Place, mails: int, rounds: int, starttls: bool) -> None:
    """Print the store's table. The systems take turns."""
    systems, medians = (BARE, MAILER, OUTBOX), {}
    turns = [{one: one_round(place, one, mails, starttls) for one in systems} for _ in range(rounds)]
    print(f"| {place.name} | {' | '.join(TIMES)} | caller, MB | worker, MB |\n{'|---' * 8}|")
    for one in systems:
        of = medians[one] = {name: median(turn[one][name] for turn in turns) for name in turns[0][one]}
        cells = [f"{of[name]:.2f}" if name in of else "" for name in TIMES]
        cells += [
            f"{of[f'{p} early']:.0f} to {of[f'{p} late']:.0f}" if f"{p} late" in of else "" for p in MEMORY
        ]
        print(f"| {one.name} | {' | '.join(cells)} |")
    ratios = (f"{medians[OUTBOX][name] / medians[MAILER][name]:.1f}" for name in TIMES[:3])
    print(f"| outbox / django-mailer | {' | '.join(ratios)} | | | | |\n", flush=True)


def main(arguments: list[str] | None = None) -> int:
    """Send the same mails through each backend to a local SMTP server."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.outbox", description=main.__doc__)
    parser.add_argument("--store", choices=("sqlite", "postgres", "both"), default="sqlite")
    parser.add_argument("--mails", type=int, default=2000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--starttls", action="store_true", help="needs openssl")
    options = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory() as folder, server(options.store) as url:
        if options.starttls:
            Path(folder, "trusted").mkdir()
            for command in (f"{CERTIFY} subjectAltName=IP:127.0.0.1", "openssl rehash trusted"):
                subprocess.run(command.split(), cwd=folder, check=True, capture_output=True)
        for address in (None, url) if options.store == "both" else (url,):
            measure(Place(Path(folder), address), options.mails, options.rounds, options.starttls)
    return 0


if __name__ == "__main__":
    sys.exit(main())
