"""Executes generated programs, and counts the verdicts. Exits with status 1 if one of them is a fault."""

from __future__ import annotations

import argparse
import itertools
import json
import multiprocessing
import os
import sys
import tempfile
from collections.abc import Iterable, Iterator
from concurrent.futures import Executor, ProcessPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from system.programs.drawing import draw
from system.programs.driver import PATIENCE, Driver
from system.programs.history import Event
from system.programs.lent_drawing import draw_lending
from system.programs.operating import Mode
from system.programs.oracle import FAULTS, Verdict, judge
from system.programs.printing import as_python
from system.programs.sabotage import LENT_SABOTAGES, SABOTAGES
from system.programs.shapes import LENT_SHAPES, SHAPES
from system.programs.shrinking import smaller_programs
from system.programs.tree import Program

KNOWN = SHAPES | LENT_SHAPES
LISTED_SEEDS = 14
SHOWN_EVENTS = 120


class Trial(NamedTuple):
    program: Program
    events: list[Event]
    verdict: Verdict


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m system.programs", description=__doc__)
    add = parser.add_argument
    add("programs", nargs="+", help=f"a seed, a range such as 0:2000, or one of {', '.join(KNOWN)}")
    add("--lent", action="store_true", help="draw tasks with ignore=, and call them with changing values")
    add("--mode", type=Mode, choices=list(Mode), default=Mode.REJECT)
    add("--store", choices=["sqlite", "postgres"], default="sqlite")
    add("--jobs", type=int, default=6, help="programs at a time; they often wait")
    add("--show", action="store_true", help="print each program and its history")
    add("--shrink", action="store_true", help="like --show, for the smallest program with the same verdict")
    add("--until", type=Verdict, choices=list(Verdict), help="stop at the first program with this verdict")
    add("--patience", type=int, default=PATIENCE, help="seconds that a program may make no progress")
    add("--sabotage", choices=[*SABOTAGES, *LENT_SABOTAGES])
    add("--report", type=Path, help="write each program's verdict, source and history to this JSON file")
    return parser.parse_args()


def named_programs(words: list[str], *, lent: bool) -> Iterator[tuple[str, Program]]:
    for word in words:
        if word in KNOWN:
            yield word, KNOWN[word]
        else:
            seeds = range(*map(int, word.split(":"))) if ":" in word else [int(word)]
            yield from ((str(seed), draw_lending(seed) if lent else draw(seed)) for seed in seeds)


def has_room_in_memory() -> bool:
    if not os.access("/dev/shm", os.W_OK):
        return False
    found = os.statvfs("/dev/shm")
    return not found.f_flag & os.ST_NOEXEC and found.f_bavail * found.f_frsize > 2**30


def start_postgres(stack: ExitStack) -> str:
    from support.postgres_server import Server, copied_database

    server = Server().start()
    stack.callback(server.stop)
    return stack.enter_context(copied_database(server.url))


def try_out(driver: Driver, program: Program) -> Trial:
    events = driver.execute(program)
    return Trial(program, events, judge(program, events))


def try_all(pool: Executor, driver: Driver, programs: Iterable[Program]) -> Iterator[Trial]:
    """Dropping the iterator cancels the programs that have not begun."""
    return pool.map(try_out, itertools.repeat(driver), programs)


def shrunk(pool: Executor, driver: Driver, trial: Trial) -> Trial:
    while True:
        trials = try_all(pool, driver, smaller_programs(trial.program))
        smaller = next((other for other in trials if other.verdict is trial.verdict), None)
        trials.close()
        if smaller is None:
            return trial
        trial = smaller


def describe(name: str, trial: Trial, mode: Mode) -> str:
    family = " --lent" if trial.program.calls else ""
    title = f"# {name}{family} --mode {mode}: {trial.verdict}, executed by {trial.program.executed_by}"
    *events, end = map(str, trial.events)
    if len(events) > SHOWN_EVENTS:
        events[SHOWN_EVENTS:] = ["..."]
    return "\n".join([title, as_python(trial.program, holds=mode is not Mode.FAIL), *events, end, ""])


def print_counts(trials: dict[str, Trial]) -> None:
    for verdict in Verdict:
        names = [name for name, trial in trials.items() if trial.verdict is verdict]
        listed = names if verdict in FAULTS else names[:LISTED_SEEDS]
        print(f"{len(names):6} {verdict:21}", *listed)
    asked = sum(
        any(str(one.detail).startswith("question") for one in trial.events) for trial in trials.values()
    )
    print(f"{asked:6} of {len(trials)} asked a person about another way")


def main() -> int:
    options = parse()
    programs = dict(named_programs(options.programs, lent=options.lent))
    trials = {}
    if has_room_in_memory():
        os.environ.setdefault("TMPDIR", "/dev/shm")  # Waiting for a disk would take most of the time.
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="effectlog-programs-")))
        postgres = start_postgres(stack) if options.store == "postgres" else None
        driver = Driver(folder, options.mode, postgres, options.sabotage, options.patience)
        driver.warm_up()
        pool = ProcessPoolExecutor(options.jobs, multiprocessing.get_context("fork"))
        stack.callback(pool.shutdown, cancel_futures=True)
        for name, trial in zip(programs, try_all(pool, driver, programs.values()), strict=True):
            trials[name] = trial
            if options.show or options.shrink:
                shown = shrunk(pool, driver, trial) if options.shrink else trial
                print(describe(name, shown, options.mode), flush=True)
            if trial.verdict is options.until:
                break
    print_counts(trials)
    if options.report:
        report = {
            name: (trial.verdict, describe(name, trial, options.mode)) for name, trial in trials.items()
        }
        options.report.write_text(json.dumps(report))
    return int(any(trial.verdict in FAULTS for trial in trials.values()))


if __name__ == "__main__":
    sys.exit(main())
