"""Executes a program in forked processes, and starts another after each kill."""

from __future__ import annotations

import gc
import importlib.util
import logging
import os
import select
import shutil
import signal
import sys
import tempfile
import traceback
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType

from system.programs.helpers import SETTLE
from system.programs.history import Event, History, Kind
from system.programs.lent_values import secrets_of
from system.programs.operating import LendingOperator, Mode, Operator
from system.programs.printing import as_python
from system.programs.sabotage import sabotage
from system.programs.tree import Answer, Enqueue, Program, Send, Task, Try
from system.programs.world import World

from effectlog import EffectLog
from effectlog._core.effects import doubt_policy

PATIENCE = 60
"""Seconds without progress, after which a program never finishes. A lease expires sooner."""
MOST_EVENTS, MOST_LENT_EVENTS = 1000, 4000
"""A program with more goes round in circles."""
ENDS = (Kind.RETURNED, Kind.FAILED)
TEMPLATE = "template.db"
WARM_UP = Task(
    "main",
    (
        Try((Send("op1", (Answer.REFUSED,)),), "Exception", (Send("op2", (Answer.LOST,), "hold"),)),
        Task("task3", (Send("op4", (Answer.LOST,), "look up", approval="approve"),)),
        Enqueue(Task("task5", ())),
        Send("op6", (Answer.DECLINED,)),
    ),
)


class Stuck(Exception): ...


@dataclass(frozen=True)
class Driver:
    folder: Path
    mode: Mode
    postgres: str | None = None
    """The URL of a database to copy for each program. Without it, the store is SQLite."""
    sabotage: str | None = None
    patience: int = PATIENCE

    def warm_up(self) -> None:
        """Do once what each process would repeat: make the tables, and import what effectlog imports late."""
        doubt_policy.DEFAULT_SETTLE = SETTLE
        with EffectLog(self.postgres or self.folder / TEMPLATE):
            pass
        for is_async in (False, True):
            program = Program(WARM_UP, is_async)
            with self.prepared(program) as (history, store), warnings.catch_warnings(action="ignore"):
                self.operate(program, history, store, f"warm_up_{is_async}")
        gc.freeze()

    def execute(self, program: Program) -> list[Event]:
        """Return the program's history, whose last event is its end."""
        with self.prepared(program) as (history, store):
            try:
                if program.executed_by == "two callers":
                    self.supervise(program, history, store, processes=2)
                # One caller may restart what the other has given up, so a single process reads the end.
                self.supervise(program, history, store, processes=1)
            except Stuck as reason:
                return [*history.read(), Event(Kind.STUCK, "main", str(reason))]
            if program.calls:
                stored = postgres_content(store) if self.postgres else sqlite_content(Path(store))
                record_leaks(program, history, "the store", stored)
            events = history.read()
            ends = [event for event in events if event.kind in ENDS]
            return [event for event in events if event.kind not in ENDS] + ends[-1:]

    @contextmanager
    def prepared(self, program: Program) -> Iterator[tuple[History, str]]:
        with tempfile.TemporaryDirectory(dir=self.folder) as folder:
            Path(folder, "program.py").write_text(as_python(program, holds=self.mode is not Mode.FAIL))
            history = History(Path(folder, "history"))
            if self.postgres is None:
                yield history, shutil.copy(self.folder / TEMPLATE, f"{folder}/store.db")
                return
            from support.postgres_server import copied_database, database_url

            template = self.postgres.rpartition("/")[2]
            with copied_database(database_url(self.postgres, "postgres"), template) as url:
                yield history, url

    def supervise(self, program: Program, history: History, store: str, *, processes: int) -> None:
        running = dict(self.fork(program, history, store) for _ in range(processes))
        seen = idle_seconds = 0
        try:
            while running:
                ended, _, _ = select.select(list(running), [], [], 1)
                for pipe in ended:
                    status = reap(pipe, running.pop(pipe))
                    if status == -signal.SIGKILL:
                        running.update([self.fork(program, history, store)])
                    elif status:
                        raise Stuck(f"its process exited with status {status}")
                before, seen = seen, history.progress() + len(history.read(Kind.LENT))
                idle_seconds = idle_seconds + 1 if seen == before else 0
                if idle_seconds > self.patience:
                    raise Stuck("it makes no progress")
                if len(history.read()) > (MOST_LENT_EVENTS if program.calls else MOST_EVENTS):
                    raise Stuck("it goes round in circles")
        finally:
            for pipe, pid in running.items():
                os.kill(pid, signal.SIGKILL)
                reap(pipe, pid)

    def fork(self, program: Program, history: History, store: str) -> tuple[int, int]:
        """Return a pipe that closes when the new process ends, and the process's id."""
        pipe, childs_end = os.pipe()
        if pid := os.fork():
            os.close(childs_end)
            return pipe, pid
        try:
            record_warnings(program, history)
            if self.sabotage:
                sabotage(self.sabotage)
            self.operate(program, history, store, "program")
            os._exit(0)
        except BaseException:
            history.add(Kind.NOTE, "error", traceback.format_exc())
        finally:
            os._exit(1)

    def operate(self, program: Program, history: History, store: str, module_name: str) -> None:
        module = load(history.path.with_name("program.py"), module_name, World(program, history))
        with EffectLog(store, check_store=False) as log:  # The template was checked.
            operator = LendingOperator if program.calls else Operator
            history.add(*operator(program, module, log, self.mode).see_through())


def reap(pipe: int, pid: int) -> int:
    os.close(pipe)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def load(path: Path, name: str, world: World) -> ModuleType:
    """Import a real file, so that warnings and tracebacks find its lines."""
    spec = importlib.util.spec_from_file_location(name, path)
    module = sys.modules[name] = importlib.util.module_from_spec(spec)
    module.world = world
    spec.loader.exec_module(module)
    return module


def sqlite_content(path: Path) -> bytes:
    """The files also keep some of what was overwritten."""
    return b"".join(file.read_bytes() for file in path.parent.glob(f"{path.name}*") if file.is_file())


def postgres_content(url: str) -> bytes:
    import psycopg

    with psycopg.connect(url) as connection:
        tables = connection.execute("SELECT relid::regclass::text FROM pg_stat_user_tables").fetchall()
        return repr([connection.execute(f"TABLE {table}").fetchall() for (table,) in tables]).encode()


def record_leaks(program: Program, history: History, place: str, content: bytes) -> None:
    for secret in secrets_of(program):
        if secret.encode() in content:
            history.add(Kind.LEAKED, secret, place)


def record_warnings(program: Program, history: History) -> None:
    def record(message: object, *_: object) -> None:
        history.add(Kind.NOTE, "warning", str(message).partition("\n")[0][:240])
        record_leaks(program, history, "a warning", str(message).encode())

    class Recorder(logging.Handler):
        def emit(self, line: logging.LogRecord) -> None:
            record(line.getMessage())

    logging.getLogger().addHandler(Recorder(logging.WARNING))
    warnings.simplefilter("always")
    warnings.showwarning = record
