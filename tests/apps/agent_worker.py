"""A worker with a patient agent, on a test's moved time: ``agent_worker.py STORE FOLDER KIND PORT``."""

import sys
import threading
from pathlib import Path
from types import SimpleNamespace

from effectlog import durable_task, effect

sys.path.insert(0, str(Path(__file__).parents[1]))

from support.model_server import agent_of, sdk_model
from support.moved_time import MovedTime

STORE, FOLDER, KIND, PORT = sys.argv[1:]


@effect(key="refund", in_doubt="hold")
def refund() -> str:
    """Refund the order."""
    with Path(FOLDER, "refunds").open("a", encoding="utf-8") as refunds:
        refunds.write("refund\n")
    return "refunded"


ask = agent_of(
    KIND, sdk_model(KIND, "openai", SimpleNamespace(url=f"http://127.0.0.1:{PORT}")).model, [refund]
)


@durable_task(name="answer", retry="patient")
async def answer() -> str:
    return await ask()


with MovedTime(STORE, Path(FOLDER)).log() as log, log.sync.worker():
    print("ready", flush=True)
    threading.Event().wait()
