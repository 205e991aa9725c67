"""A local HTTP server that gives a list of answers in order."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer


@contextmanager
def scripted(*answers: tuple[int, str] | None) -> Iterator[tuple[str, list[bytes]]]:
    """Yield the URL and the bodies received. An answer is a status and a body, or None if it is lost."""
    received: list[bytes] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            received.append(self.rfile.read(int(self.headers["Content-Length"] or 0)))
            if answer := answers[len(received) - 1]:
                status, body = answer
                self.send_response(status)
                self.send_header("Content-Type", f"application/{'xml' if body[0] == '<' else 'json'}")
                self.end_headers()
                self.wfile.write(body.encode())

        do_GET = do_POST

        def log_message(self, *_: object) -> None:
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}", received
        finally:
            server.shutdown()
            thread.join()
