"""Danger: a kill loses the failed attempts that the batch processor still holds, or a dead collector makes
flushes delay runs and pile up."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest
from support.platforms import WINDOWS
from support.snippets import run_snippet

pytestmark = pytest.mark.slow

# The processor's own timer never fires, so only a flush exports anything.
SETUP = """
import contextlib, os, signal, sys, threading, time, warnings
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter
from effectlog import EffectLog, Retry, current_attempt, durable_task, telemetry

exported, answers, exports = threading.Event(), threading.Event(), []

class Collector(SpanExporter):
    def export(self, spans):
        exports.append(time.monotonic())
        for span in spans:
            if span.name.startswith("attempt"):
                print(span.attributes["effectlog.attempt"], span.attributes["effectlog.outcome"], flush=True)
        exported.set()
        answers.wait()

provider = TracerProvider(shutdown_on_exit=False)
provider.add_span_processor(BatchSpanProcessor(Collector(), schedule_delay_millis=3_600_000))
telemetry.configure(tracer_provider=provider)

@durable_task(key="{number}", retry=Retry(max_attempts=1))
def fails(number):
    raise ValueError(number)

def flushes():
    return [thread for thread in threading.enumerate() if thread.name == "effectlog-flush"]

def fail(*numbers):
    for number in numbers:
        with contextlib.suppress(ValueError):
            fails(number)
"""

KILLED = """
@durable_task(key="order", retry=Retry(max_attempts=5, delay=0))
def pay():
    if current_attempt().number == 1:
        raise ValueError("declined")
    exported.wait(5)
    os.kill(os.getpid(), signal.SIGKILL)

with EffectLog("shop.db"):
    pay()
"""


@pytest.mark.skipif(WINDOWS, reason="Windows has no SIGKILL")
def test_a_failed_and_a_rebuilt_attempt_are_exported_before_the_next_kill(tmp_path: Path) -> None:
    first, second = (run_snippet(SETUP + KILLED, tmp_path) for _ in range(2))
    assert first.returncode == second.returncode == -signal.SIGKILL, first.stderr + second.stderr
    assert (first.stdout, second.stdout) == ("1 error\n", "2 expired\n")


OUTAGE = """
with EffectLog(":memory:"):
    fail(0)
    assert exported.wait(5)
    fail(*range(1, 100))
    assert len(flushes()) == 2
warnings.filterwarnings("ignore", ".*multi-threaded")
if hasattr(os, "fork") and os.fork() == 0:
    exported.clear()
    with EffectLog(":memory:"):
        fail(0)
        os._exit(0 if exported.wait(5) else 1)
assert not hasattr(os, "fork") or os.wait()[1] == 0, "the child waits for its parent's flush"
assert len(exports) == 1
"""


def test_a_collector_that_hangs_stops_no_run_no_forked_child_and_no_exit(tmp_path: Path) -> None:
    done = run_snippet(SETUP + OUTAGE, tmp_path)
    assert done.returncode == 0, done.stderr


SLOW = """
@durable_task(key="fine")
def succeeds():
    pass

with EffectLog(":memory:"):
    succeeds()
    assert not flushes()
    fail(0)
    assert exported.wait(5)
    exported.clear()
    (flush,) = flushes()
    time.sleep(0.2)  # The collector takes this long.
    answers.set()
    flush.join()
    fail(1)
    assert exported.wait(20)
assert exports[1] - exports[0] >= 1.0
"""


def test_a_success_is_not_flushed_and_a_slow_flush_postpones_the_next(tmp_path: Path) -> None:
    done = run_snippet(SETUP + SLOW, tmp_path)
    assert done.returncode == 0, done.stderr
