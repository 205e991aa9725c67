"""A worker with patient tasks, on a test's moved time: ``patient_worker.py STORE FOLDER PORT``.

On 0.5 its tasks have the default retries, as before the deploy that made them patient.
"""

import sys
import threading
from pathlib import Path

from effectlog import Destination, Retry, destinations, durable_task, effect
from effectlog.clients import failures

sys.path.insert(0, str(Path(__file__).parents[1]))

from support.down_provider import call
from support.moved_time import MovedTime

STORE, FOLDER, PORT = sys.argv[1:]
PATIENT = "patient" if hasattr(Retry, "patient") else None
IDEMPOTENT = getattr(destinations, "IDEMPOTENT", Destination("idempotent", retention=destinations.FOREVER))


@effect(key="mail", in_doubt="resend")
def send() -> int:
    return call(int(PORT), "POST", "mail")


@durable_task(name="mail", retry=PATIENT)
def mail() -> int:
    return send()


@durable_task(name="put", retry=PATIENT)
@effect(key="put", destination=IDEMPOTENT, own_key=not PATIENT)
def put() -> int:
    return call(int(PORT), "PUT", "put")


if hasattr(failures, "http_status"):

    @durable_task(name="busy", retry=PATIENT)
    @effect(key="mail", in_doubt="resend", not_applied=failures.http_status(429))
    def busy() -> int:
        return call(int(PORT), "POST", "mail")


@durable_task(name="inner", key="inner", retry="caller")
def inner() -> int:
    return send()


@durable_task(name="outer", retry=PATIENT)
def outer() -> int:
    return inner()


with MovedTime(STORE, Path(FOLDER)).log() as log, log.sync.worker():
    print("ready", flush=True)
    threading.Event().wait()
