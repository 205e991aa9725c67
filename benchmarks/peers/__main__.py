"""``python -m benchmarks.peers``: the same work on effectlog and on others, with what each promises."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import subprocess
import sys
import tempfile
from dataclasses import asdict
from importlib import import_module
from pathlib import Path

from benchmarks.failure_window.server import at_hand, server
from benchmarks.peers import (
    absurd_peer,
    dbos_peer,
    huey_peer,
    litequeue_peer,
    ours,
    pgqueuer_peer,
    procrastinate_peer,
    restate_peer,
)
from benchmarks.peers.network import relayed, round_trip
from benchmarks.peers.peer import REMOTE
from benchmarks.peers.report import Report, promises
from benchmarks.peers.rows import BEFORE, LIMIT, OURS, ROWS, Sizes, Turn, one_round
from benchmarks.throughput.figures import Rate, machine
from benchmarks.throughput.place import Place

_MODULES = (
    ours,
    dbos_peer,
    absurd_peer,
    restate_peer,
    procrastinate_peer,
    pgqueuer_peer,
    huey_peer,
    litequeue_peer,
)
_PEERS = {module.PEER.name: module.PEER for module in _MODULES}
_LONGEST_DELAY = 1000
_ROOT = Path(__file__).resolve().parents[2]


def main(arguments: list[str] | None = None) -> int:
    """Measure whatever is installed, in turns with the store's own limit, and print tables."""
    parser = _parser()
    options = parser.parse_args(arguments)
    if options.measure:
        system, row, store, size = options.measure
        print(json.dumps(asdict(_measured(system, row, store, int(size)))))
        return 0
    stores = ["sqlite", "postgres"] if options.store == "both" else [options.store]
    if options.delay:
        if "postgres" not in stores:
            parser.error("--delay applies to PostgreSQL, so it needs --store postgres or both")
        stores.append(REMOTE)
    chosen = [peer for name, peer in _PEERS.items() if name in options.systems and {*stores} & {*peer.stores}]
    peers = [peer for peer in chosen if not peer.missing]
    rows = [row for name, row in ROWS.items() if name in options.rows]
    sizes = Sizes(options.runs, options.effects, options.samples, options.calls)
    turns = one_round(stores, rows, peers, sizes, before=options.before is not None)
    report = Report(stores, rows, peers, sizes)
    where = machine()
    with server("postgres" if "postgres" in stores else "sqlite") as url, contextlib.ExitStack() as stack:
        servers = {"postgres": url} if url else {}
        if options.delay:
            servers[REMOTE], _ = stack.enter_context(relayed(servers["postgres"], options.delay / 1000))
            where["round trip, ms"] = " and ".join(f"{round_trip(one):.2f}" for one in servers.values())
        failed = _in_turns(turns, options.repetitions, servers, options.before, report)
    print("\n".join([*report.tables(), *promises(peers), ""]))
    print(", ".join(f"{key} {value}" for key, value in {"rounds": options.repetitions, **where}.items()))
    for peer in chosen:
        if peer.missing:
            print(f"\nNot installed, so not measured: {peer.name} ({'; '.join(peer.missing)})")
    for turn in failed:
        print(f"\nFailed, so left out: {turn}")
    if options.svg:
        options.svg.write_text(report.drawn(), encoding="utf-8")
    return 1 if failed else 0


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.peers", description=main.__doc__)
    parser.add_argument(
        "--store",
        choices=("sqlite", "postgres", "both"),
        default="both" if at_hand() else "sqlite",
        help="by default both, if a PostgreSQL server can be had",
    )
    parser.add_argument(
        "--delay",
        type=_milliseconds,
        metavar="MS",
        help="measure PostgreSQL again behind a relay that adds this time to each round trip",
    )
    for flag, names in (("--systems", list(_PEERS)), ("--rows", list(ROWS))):
        parser.add_argument(
            flag, nargs="+", choices=names, default=names, metavar="NAME", help=", ".join(names)
        )
    parser.add_argument(
        "--before", type=checkout, metavar="CHECKOUT", help="measure this checkout's effectlog too, in turns"
    )
    parser.add_argument(
        "--runs", type=_positive, default=2000, help="runs of five effects each, 100 at a time"
    )
    parser.add_argument(
        "--effects", type=_positive, default=1000, help="effects of the sequence and the replay"
    )
    parser.add_argument("--samples", type=_positive, default=25, help="runs of which a latency is the median")
    parser.add_argument("--calls", type=_positive, default=300, help="plain calls, one after the other")
    parser.add_argument("--repetitions", type=_positive, default=3, metavar="N")
    parser.add_argument("--svg", type=Path, metavar="FILE", help="draw the speeds as a chart, too")
    parser.add_argument("--measure", nargs=4, help=argparse.SUPPRESS)
    return parser


def _positive(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"expected a whole number above 0, got {text!r}")
    return int(text)


def _milliseconds(text: str) -> float:
    if not 0 < float(text) < _LONGEST_DELAY:
        raise argparse.ArgumentTypeError(
            f"expected milliseconds between 0 and {_LONGEST_DELAY}, got {text!r}"
        )
    return float(text)


def checkout(text: str) -> Path:
    if not Path(text, "effectlog", "__init__.py").is_file():
        raise argparse.ArgumentTypeError(f"{text} has no package effectlog")
    return Path(text).resolve()


def _measured(system: str, row: str, store: str, size: int) -> Rate:
    rate = (ours.LIMITS if system == LIMIT else _PEERS[system].rows)[row](store, size)
    if isinstance(rate, Rate):
        return rate
    loop = import_module("uvloop").new_event_loop if "uvloop" in _PEERS[system].packages else None
    with asyncio.Runner(loop_factory=loop) as runner:
        return runner.run(rate)


def _in_turns(
    turns: list[Turn], rounds: int, servers: dict[str, str], before: Path | None, report: Report
) -> list[Turn]:
    """Fills the report, and returns the turns that failed.

    Neighbours in time are compared, because a machine is not as fast from one minute to the next. Every other
    round goes backwards, so that no system always follows the same one.
    """
    failed: list[Turn] = []
    for number in range(rounds):
        for turn in reversed(turns) if number % 2 else turns:
            if turn in failed:
                continue
            print(f"round {number + 1}: {turn} …", file=sys.stderr)
            url = servers.get(turn.store)
            try:
                report.rates.setdefault(turn.key, []).append(_in_own_process(turn, url, before))
            except subprocess.CalledProcessError:
                del report.rates[turn.key]
                failed.append(turn)
    return failed


def _in_own_process(turn: Turn, url: str | None, before: Path | None) -> Rate:
    with tempfile.TemporaryDirectory(prefix="effectlog-peers-", ignore_cleanup_errors=True) as folder:
        system, home = turn.system, _ROOT
        if before and system == BEFORE:
            # ``python -m`` imports from its working directory first, and so does a worker that it starts.
            system, home = OURS, Path(folder)
            (home / "benchmarks").symlink_to(_ROOT / "benchmarks")
            (home / "effectlog").symlink_to(before / "effectlog")
        place = Place(Path(folder), url)
        store = asyncio.run(place.url())
        launcher = () if system == LIMIT else _PEERS[system].launcher()
        what = [system, turn.row, store, str(turn.size)]
        command = [*launcher, sys.executable, "-m", "benchmarks.peers", "--measure", *what]
        try:
            done = subprocess.run(command, check=True, cwd=home, stdout=subprocess.PIPE, text=True)
        finally:
            asyncio.run(place.drop(store))
    return Rate(**json.loads(done.stdout.splitlines()[-1]))


if __name__ == "__main__":
    sys.exit(main())
