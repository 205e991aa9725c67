"""A shop's worker on a test's moved time: ``bad_night.py STORE FOLDER PORT``. BUG=1 is the bad release."""

import os
import sys
import threading
import urllib.request
from pathlib import Path

from effectlog import durable_task, effect
from effectlog.clients.failures import NOT_SENT

sys.path.insert(0, str(Path(__file__).parents[1]))

from support.moved_time import MovedTime

STORE, FOLDER, PORT = sys.argv[1:]
GREETINGS = {"en": "Hello"} | ({} if os.environ.get("BUG") else {"de": "Hallo"})


@effect(key="mail", in_doubt="resend", not_applied=NOT_SENT)
def send(order: str, greeting: str) -> None:
    with urllib.request.urlopen(f"http://127.0.0.1:{PORT}/{order}", b"", timeout=60) as response:
        response.read()


@durable_task(name="send_receipt", key="order:{order}", retry="patient")
def send_receipt(order: str, language: str) -> None:
    send(order, GREETINGS[language])


with MovedTime(STORE, Path(FOLDER)).log() as log, log.sync.worker():
    print("ready", flush=True)
    threading.Event().wait()
