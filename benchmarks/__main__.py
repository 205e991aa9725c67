"""``python -m benchmarks``: every figure of speed, each beside what it is compared with.

Takes about 40 minutes on two quiet cores; ``--quick`` three minutes, to see that everything runs.
"""

from __future__ import annotations

import argparse
import sys

from benchmarks import scale
from benchmarks.census import __main__ as census
from benchmarks.peers import __main__ as peers
from benchmarks.throughput import __main__ as throughput


def main(arguments: list[str] | None = None) -> int:
    """Measure effectlog on both stores, beside a million runs, and beside other systems."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=main.__doc__)
    parser.add_argument("--quick", action="store_true", help="a tenth of the work, once")
    quick = parser.parse_args(arguments).quick
    throughput.main(["--store", "both", *(["--quick", "--repetitions", "1"] if quick else [])])
    scale.main(["--store", "both", *(["--runs", "20000", "--rounds", "20"] if quick else [])])
    print()
    few = "--runs 200 --effects 100 --samples 5 --calls 30 --repetitions 1"
    peers.main(few.split() if quick else [])
    print()
    return census.main(["--quick"] if quick else [])


if __name__ == "__main__":
    sys.exit(main())
