"""A worker of an ordered task, on a test's moved time: ``line_worker.py STORE FOLDER PORT``.

On 0.6 the task has only its concurrency key, as before the deploy that made it ordered.
"""

import inspect
import sys
import threading
from pathlib import Path

from effectlog import durable_task, effect
from effectlog.destinations import IDEMPOTENT

sys.path.insert(0, str(Path(__file__).parents[1]))

from support.down_provider import call
from support.moved_time import MovedTime

STORE, FOLDER, PORT = sys.argv[1:]
ORDERED = {"ordered": True} if "ordered:" in inspect.getdoc(durable_task) else {}


@durable_task(name="put", concurrency_key="{order}", retry="patient", **ORDERED)
@effect(key="put", destination=IDEMPOTENT)
def put(order: str, number: int) -> int:
    return call(int(PORT), "PUT", f"{order}/{number}")


with MovedTime(STORE, Path(FOLDER)).log() as log, log.sync.worker():
    print("ready", flush=True)
    threading.Event().wait()
