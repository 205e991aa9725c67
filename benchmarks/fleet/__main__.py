"""``python -m benchmarks.fleet``: prints a table in Markdown."""

from __future__ import annotations

import argparse
import sys
import tempfile
import traceback
from collections import defaultdict
from importlib.metadata import version
from pathlib import Path

from benchmarks.fleet.rig import Rig
from benchmarks.fleet.rows import ROWS, WITH_PEERS
from benchmarks.peers import absurd_peer, dbos_peer, ours
from benchmarks.peers.__main__ import checkout
from benchmarks.throughput.figures import machine

_ROOT = Path(__file__).resolve().parents[2]
_PEERS = {module.PEER.name: module.PEER for module in (ours, dbos_peer, absurd_peer)}


def main(arguments: list[str] | None = None) -> int:
    """Count what a fleet costs PostgreSQL. Starts its own servers, and needs the extra dev."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.fleet", description=main.__doc__)
    for flag, names in (("--systems", list(_PEERS)), ("--rows", list(ROWS))):
        parser.add_argument(
            flag, nargs="+", choices=names, default=names, metavar="NAME", help=", ".join(names)
        )
    parser.add_argument("--before", type=checkout, metavar="CHECKOUT", help="add this checkout's effectlog")
    parser.add_argument("--quick", action="store_true", help="only check that it runs")
    options = parser.parse_args(arguments)
    missing = {name: todo for name in options.systems if (todo := "; ".join(_PEERS[name].missing))}
    titles = {"before": "before"} if options.before else {}
    titles |= {name: f"{name} {version(name)}" for name in options.systems if name not in missing}
    where, failed = machine(), []
    print(f"| | {' | '.join(titles.values())} |\n|---|{'---|' * len(titles)}", flush=True)
    with tempfile.TemporaryDirectory(prefix="effectlog-fleet-") as earlier:
        Path(earlier, "benchmarks").symlink_to(_ROOT / "benchmarks")
        Path(earlier, "effectlog").symlink_to((options.before or _ROOT) / "effectlog")
        for row in options.rows:
            lines: dict[str, dict[str, str]] = defaultdict(lambda: dict.fromkeys(titles, ""))
            for system in (
                one for one in titles if ROWS[row] in WITH_PEERS or one in ("before", "effectlog")
            ):
                try:
                    with Rig(
                        system, Path(earlier) if system == "before" else _ROOT, quick=options.quick
                    ) as rig:
                        rig.start()
                        where["postgresql"] = rig.value("current_setting('server_version')")
                        for what, figure in ROWS[row](rig):
                            lines[what][system] = f"{figure:,.{int(figure < 100)}f}".removesuffix(".0")
                except Exception:
                    traceback.print_exc()
                    failed.append(f"{row} of {system}")
            for what, figures in lines.items():
                print(f"| {' | '.join([what, *figures.values()])} |", flush=True)
    print("\n" + ", ".join(f"{key} {value}" for key, value in where.items() if key != "sqlite"))
    for name, todo in missing.items():
        print(f"\nNot installed, so not measured: {name} ({todo})")
    if failed:
        print(f"\nFailed, so left out: {', '.join(failed)}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
