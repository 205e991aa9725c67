"""The process of one system. It prepares a case for a line ``ROW SIZE WORK``, and samples it at the next."""

import contextlib
import gc
import resource
import sys
import time
import uuid
from importlib import import_module
from typing import Any

from benchmarks.census.rows import KB, MB, ROWS, Case, Row

_SHORTEST = 0.05
"""Seconds. A sample repeats shorter work, and is its mean."""


def _processor() -> float:
    """The seconds of all threads, and of the commands that have ended."""
    commands = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + commands.ru_utime + commands.ru_stime


def _milliseconds(case: Case) -> float:
    taken, until = [], time.monotonic() + _SHORTEST
    while not taken or time.monotonic() < until:
        key, began = uuid.uuid4().hex, _processor()
        result = case.call(key)
        taken.append(_processor() - began)
        assert result == case.expected, f"{result!r:.200} is not {case.expected!r:.200}"
    return 1000 * sum(taken) / len(taken)


def _peak() -> float:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024) / MB


def _prepared(system: Any, row: Row, size: int, work: str) -> Case:
    system.case.close()
    return getattr(system, work)(size, *filter(None, [row.kind]))


def main(module: str, store: str) -> None:
    answers, sys.stdout = sys.stdout, sys.stderr
    with contextlib.ExitStack() as stack:
        system = import_module(module).System(store, stack)
        last = None
        for line in sys.stdin:
            name, size, work = line.split()
            row = ROWS[name]
            if row.memory:
                _milliseconds(_prepared(system, row, KB, work))
            if line != last:
                last, case = line, _prepared(system, row, int(size), work)
                gc.collect()
            print(0, file=answers, flush=True)
            next(sys.stdin)
            before, figure = _peak(), _milliseconds(case)
            print(_peak() - before if row.memory else figure, file=answers, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
