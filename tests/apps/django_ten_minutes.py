"""The Django guides' shop in an outage of a moved clock. It prints what the bank and the mail server got.

The bank is down for ten minutes, and the mail server for twenty, so that the receipt meets an outage too.
"""

import asyncio
import json
import os
import sys
import threading
from pathlib import Path

import django
from django.conf import settings
from django.core.mail import send_mail
from django.core.management import call_command
from django.test import Client
from support.down_provider import Provider
from support.mail_server import mail_server
from support.moved_time import MINUTE, MovedTime

from effectlog import operation_id
from effectlog.django import enqueue, get_log
from effectlog.store.sqlite import SqliteStore

clock = MovedTime("runs.db", Path.cwd())
bank = Provider(clock)
threading.Thread(target=bank.serve_forever, daemon=True).start()


def call_the_bank(_word, cents, **_):
    bank.call("POST", str(cents), operation_id())


def work_for(seconds):
    asyncio.run(clock.work(get_log(), seconds, step=MINUTE))


settings.EFFECTLOG["STORE"] = SqliteStore(clock.store, clock=clock)
settings.ALLOWED_HOSTS = ["testserver"]
django.setup()
call_command("migrate", run_syncdb=True, verbosity=0)

from shop import payments, tasks  # noqa: E402

tasks.print = call_the_bank  # The page prints where its reader calls the provider.
bank.go_down(sys.argv[1], 10 * MINUTE)
Client().post("/order/", {"email": "ann@example.com", "cents": 1999})
enqueue(payments.pay, 2, 500)
send_mail("Welcome", "Hello.", "shop@example.com", ["bob@example.com"])

with get_log().sync.worker():
    work_for(20 * MINUTE)
    with mail_server(int(os.environ["SMTP_PORT"])) as inboxes:
        work_for(6 * MINUTE)

seen = {
    "charges": bank.applied,
    "mails": inboxes.tries,
    "states": [run.state for run in get_log().sync.list_runs()],
    "paid": tasks.Order.objects.exclude(charge_id="").count(),
}
Path("seen.json").write_text(json.dumps(seen))
