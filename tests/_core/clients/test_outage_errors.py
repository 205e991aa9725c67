"""An outage that goes unnoticed makes a doubt of every run, so each real client's errors are read here."""

from __future__ import annotations

import asyncio
import contextlib
import smtplib
import socket
import socketserver
import struct
import threading
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator

import aiohttp
import boto3
import botocore.config
import httpx
import pytest
import requests
import stripe
import urllib3

from effectlog._core.clients.read_errors import is_down

NO_ANSWER = dict.fromkeys(("refuses", "hangs", "resets", "closes"), True)
HTTP = NO_ANSWER | {"breaks off": True, "500": True, "503": True, "400": False, "429": False}
SMTP = NO_ANSWER | {
    "greets 421": True,
    "MAIL 451": True,
    "RCPT 421": True,
    "RCPT 450": False,
    "RCPT 550": False,
}


class Faulty(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        fault = self.server.fault
        if fault == "resets":
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            socket.close(self.connection.detach())
            return
        if fault not in HTTP:
            self.smtp(*fault.encode().split())
        elif fault not in NO_ANSWER:
            self.rfile.readline()
            body = b'{"error": {"message": "no"}}'
            status, length = (200, 999) if fault == "breaks off" else (int(fault), len(body))
            head = f"HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n"
            self.wfile.write(head.encode() + body)
        with contextlib.suppress(OSError):
            if fault != "hangs":
                self.connection.shutdown(socket.SHUT_WR)
            self.rfile.read()

    def smtp(self, verb: bytes, code: bytes) -> None:
        self.wfile.write((code if verb == b"greets" else b"220") + b" x\r\n")
        for line in self.rfile:
            self.wfile.write((code if line.upper().startswith(verb) else b"250") + b" x\r\n")


@contextlib.contextmanager
def serving(fault: str) -> Iterator[str]:
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Faulty, bind_and_activate=False) as server:
        server.fault, server.daemon_threads = fault, True
        server.server_bind()
        with contextlib.ExitStack() as stack:
            if fault != "refuses":
                server.server_activate()
                threading.Thread(target=server.serve_forever, args=(0.002,)).start()
                stack.callback(server.shutdown)
            yield f"http://127.0.0.1:{server.server_address[1]}"


def by_httpx(url: str, timeout: float) -> None:
    httpx.post(url, timeout=timeout, verify=False).raise_for_status()


async def by_async_httpx(url: str, timeout: float) -> None:
    async with httpx.AsyncClient(timeout=timeout, verify=False) as client:
        (await client.post(url)).raise_for_status()


def by_requests(url: str, timeout: float) -> None:
    requests.post(url, timeout=timeout).raise_for_status()


def by_retrying_requests(url: str, timeout: float) -> None:
    with requests.Session() as session:
        retry = urllib3.Retry(1, status_forcelist=[429, 503])
        session.mount("http://", requests.adapters.HTTPAdapter(max_retries=retry))
        session.get(url, timeout=timeout).raise_for_status()


async def by_aiohttp(url: str, timeout: float) -> None:
    async with aiohttp.request("POST", url, timeout=aiohttp.ClientTimeout(timeout)) as response:
        response.raise_for_status()
        await response.read()


async def by_a_task_group(url: str, timeout: float) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.to_thread(by_urllib, url, timeout))


def by_urllib(url: str, timeout: float) -> None:
    try:
        with urllib.request.build_opener().open(url, b"", timeout) as response:
            response.read()
    except urllib.error.HTTPError as error:
        error.close()
        raise


def by_stripe(url: str, timeout: float) -> None:
    with requests.Session() as session:
        http = stripe.RequestsClient(timeout=timeout, session=session)
        client = stripe.StripeClient(
            "sk_test", base_addresses={"api": url}, http_client=http, max_network_retries=0
        )
        client.raw_request("post", "/v1/refunds")


def by_boto3(url: str, timeout: float) -> None:
    config = botocore.config.Config(
        read_timeout=timeout, retries={"total_max_attempts": 1}, defaults_mode="legacy"
    )
    keys = {"aws_access_key_id": "x", "aws_secret_access_key": "x"}
    with contextlib.closing(boto3.client("sqs", "eu-west-1", endpoint_url=url, config=config, **keys)) as sqs:
        sqs.send_message(QueueUrl=url, MessageBody="x")


def by_smtplib(url: str, timeout: float) -> None:
    with contextlib.closing(smtplib.SMTP(url.removeprefix("http://"), 0, "test", timeout)) as client:
        client.sendmail("a@shop.example", "b@shop.example", "x")


@pytest.mark.parametrize("send", [value for name, value in list(globals().items()) if name.startswith("by_")])
def test_no_response_or_a_5xx_is_an_outage_and_a_refusal_is_not(
    send: Callable[..., object], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("no_proxy", "*")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    expected, found = SMTP if send is by_smtplib else HTTP, {}
    for fault in expected:
        with serving(fault) as url:
            try:
                if sending := send(url, 0.05 if fault == "hangs" else 30):
                    asyncio.run(sending)
            except Exception as error:
                found[fault], own = is_down(error), RuntimeError("the application's own error")
                own.__cause__ = error
                assert is_down(own) == found[fault]
    assert found == expected
