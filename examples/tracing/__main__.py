"""Trace one order across two workers. The first dies while it mails the receipt, and the second resumes.

Copy ``sdk.py``, which sets up OpenTelemetry. The tasks in ``shop.py`` then get their spans from effectlog.
This script collects the spans over OTLP, and writes ``spans.json`` and ``trace.svg`` to the current folder.
"""

import json
import sys
from pathlib import Path
from subprocess import PIPE, Popen
from tempfile import TemporaryDirectory

import shop
from collector import Collector
from drawing import draw
from opentelemetry.trace import SpanKind
from sdk import set_up

from effectlog import EffectLog


def start_worker(*arguments: str) -> Popen[str]:
    """Start a process and wait for its imports, so that they don't stretch the trace."""
    command = [sys.executable, Path(__file__).with_name("worker.py"), *arguments]
    process = Popen(command, stdin=PIPE, stdout=PIPE, text=True)
    print(process.stdout.readline(), end="")
    return process


def play(store: str, collector: str) -> None:
    provider = set_up("shop", collector)
    with (
        EffectLog(store) as log,
        start_worker("worker A", store, collector, "crash") as first,
        start_worker("worker B", store, collector) as second,
    ):
        with shop.tracer.start_as_current_span("POST /orders", kind=SpanKind.SERVER):
            run = log.sync.enqueue(shop.fulfil, "A-42", 1999)
        print(first.communicate("A-42")[0], end="")
        print("worker A died with status", first.returncode)
        print(second.communicate("A-42")[0], end="")
        print("result:", run.result(timeout=60))
    provider.shutdown()


if __name__ == "__main__":
    with Collector() as collector, TemporaryDirectory() as folder:
        play(f"{folder}/shop.db", collector.url)
    Path("spans.json").write_text(json.dumps(collector.spans, indent=1), encoding="utf-8")
    draw(collector.spans, Path("trace.svg"))
    print(len(collector.spans), "spans are in spans.json and trace.svg")
