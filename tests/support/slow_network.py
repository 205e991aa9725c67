"""A TCP proxy that delays everything between a browser and a server on this machine, streams included."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from queue import SimpleQueue
from socketserver import BaseRequestHandler, ThreadingTCPServer

from support.peers import in_thread
from support.running_chat import Trap


class SlowNetwork(ThreadingTCPServer):
    """``delay`` is the round trip in seconds.

    Its trap's places are ("request", START) and ("response", START), such as ("request", "PUT /chats").
    """

    request_queue_size = 64

    def __init__(self, port: int, delay: float) -> None:
        super().__init__(("127.0.0.1", 0), _Connection)
        self.port, self.delay, self.trap = port, delay, Trap()
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self.lost: str | None = None
        """The start of the requests that break their connection and never arrive."""
        self.sockets: list[socket.socket] = []


class _Connection(BaseRequestHandler):
    server: SlowNetwork
    start = ""

    def handle(self) -> None:
        with socket.create_connection(("127.0.0.1", self.server.port)) as upstream:
            self.ends = [self.request, upstream]
            self.server.sockets += self.ends
            threads = []
            for way, (source, target) in {"request": self.ends, "response": self.ends[::-1]}.items():
                source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                under_way = SimpleQueue()
                threads.append(threading.Thread(target=self.receive, args=(source, under_way)))
                threads.append(threading.Thread(target=self.deliver, args=(way, under_way, target)))
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()

    def receive(self, source: socket.socket, under_way: SimpleQueue) -> None:
        with suppress(OSError):
            while data := source.recv(65536):
                under_way.put((time.monotonic() + self.server.delay / 2, data))
        under_way.put(None)

    def deliver(self, way: str, under_way: SimpleQueue, target: socket.socket) -> None:
        with suppress(OSError):
            for due, data in iter(under_way.get, None):
                if way == "request" and data.startswith((b"GET ", b"PUT ", b"POST ")):
                    self.start = data[:10].decode()
                if self.start == self.server.lost:
                    break
                time.sleep(max(0.0, due - time.monotonic()))
                self.server.trap.passes((way, self.start))
                target.sendall(data)
        _shut(self.ends)


def _shut(sockets: list[socket.socket]) -> None:
    for one in sockets:
        with suppress(OSError):
            one.shutdown(socket.SHUT_RDWR)


@contextmanager
def slow_network(url: str, delay: float) -> Iterator[SlowNetwork]:
    with in_thread(SlowNetwork(int(url.rpartition(":")[2]), delay)) as network:
        try:
            yield network
        finally:
            network.shutdown()
            network.trap.open()
            _shut(network.sockets)
