"""Danger: botocore makes a client's error classes at their first use, so a replay lacks them."""

import json
import os
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from support.snippets import run_snippet

PROGRAM = """
import os, warnings
warnings.filterwarnings("ignore", module="botocore")
import boto3
from botocore.exceptions import ClientError

def client(service):
    session = boto3.Session("key", "secret", region_name="eu-west-1")
    return session.client(service, endpoint_url=os.environ["ENDPOINT"])

early = client("ses")
from effectlog import EffectLog, durable_task, effect
late = client("sqs")

@effect(key="mail", in_doubt="hold", final=ClientError)
def mail():
    early.send_raw_email(RawMessage={"Data": "Hello"})

@effect(key="queue", in_doubt="hold", final=ClientError)
def queue():
    late.get_queue_url(QueueName="orders")

@durable_task(key="order", retry="caller")
def order():
    try:
        mail()
    except early.exceptions.MessageRejected:
        print("rejected")
    try:
        queue()
    except late.exceptions.QueueDoesNotExist:
        print("missing")
    raise OSError("again")

with EffectLog("shop.db"):
    try:
        order()
    except OSError:
        pass
"""


class Refuses(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.server.requests += 1
        of_ses = "<ErrorResponse><Error><Code>MessageRejected</Code></Error></ErrorResponse>"
        body = json.dumps({"__type": "QueueDoesNotExist"}) if self.headers["X-Amz-Target"] else of_ses
        self.send_response(400)
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_: object) -> None:
        pass


def test_a_fresh_process_catches_a_replayed_error_by_its_clients_class(tmp_path) -> None:
    """One client is older than the import of effectlog."""
    pytest.importorskip("boto3")
    with HTTPServer(("127.0.0.1", 0), Refuses) as server:
        server.requests = 0
        (thread := threading.Thread(target=server.serve_forever, args=(0.01,))).start()
        environment = os.environ | {"ENDPOINT": f"http://127.0.0.1:{server.server_port}"}
        try:
            runs = [run_snippet(PROGRAM, tmp_path, environment) for _ in range(2)]
        finally:
            server.shutdown()
            thread.join()
    assert [(run.stdout.split(), run.stderr) for run in runs] == [(["rejected", "missing"], "")] * 2
    assert server.requests == 2
