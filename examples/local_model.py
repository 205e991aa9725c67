"""Play a model behind OpenAI's streamed chat API on this machine: ``python local_model.py PORT``.

It knows three phrases: "where is a-1", "refund a-1" and "mail me about a-1". It refuses a prompt with the
word "forbidden", and answers any other text at length.
"""

import json
import re
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

Message = dict[str, Any]
ABOUT_ME = (
    "I only stand in for a model, and I write slowly, so that you have the time to stop me, to reload this "
    "page, or to kill a program. I can tell you where order a-1 is, refund it, or mail you about it. Order "
    "a-2 costs so much that our staff must approve its refund. That is all I know."
)


class RefusedError(Exception):
    """Its arguments are the status and the message."""


def check(messages: list[Message]) -> None:
    if "forbidden" in json.dumps(messages):
        raise RefusedError(400, "The prompt was flagged.")
    open_calls: list[str] = []
    for message in [*messages, {"role": "end"}]:
        if message["role"] == "tool" and message["tool_call_id"] in open_calls:
            open_calls.remove(message["tool_call_id"])
        elif message["role"] == "tool" or open_calls:
            raise RefusedError(400, "Each tool call must be followed by its result.")
        else:
            open_calls = [call["id"] for call in message.get("tool_calls") or ()]


def reply(messages: list[Message]) -> str | tuple[str, dict[str, Any]]:
    """Return a text, or a tool's name and arguments."""
    at = max(place for place, message in enumerate(messages) if message["role"] == "user")
    asked = messages[at]["content"].lower()
    results = [message["content"] for message in messages[at:] if message["role"] == "tool"]
    if not (order := re.search(r"\b[a-z]-\d+\b", asked)):
        return ABOUT_ME
    if not results:
        mail = "send_mail", {"order": order[0], "text": f"We have got your message about {order[0]}."}
        return mail if "mail" in asked else ("look_up_order", {"order": order[0]})
    if "refund" in asked and len(results) == 1 and (price := re.search(r"(\d+) cents", results[0])):
        return "refund", {"order": order[0], "cents": int(price[1])}
    return f"The shop says: {results[-1]}"


class Model(ThreadingHTTPServer):
    def __init__(self, port: int = 0) -> None:
        super().__init__(("127.0.0.1", port), Handler)

    def answer(self, messages: list[Message]) -> Iterator[Message]:
        """Return the deltas of the answer. Raises RefusedError."""
        check(messages)
        if isinstance(found := reply(messages), str):
            return self.slowly([{"content": word} for word in re.findall(r"\s*\S+", found)])
        function = {"name": found[0], "arguments": json.dumps(found[1])}
        call = {"index": 0, "id": f"call_{len(messages)}", "type": "function", "function": function}
        return self.slowly([{"tool_calls": [call]}])

    def slowly(self, deltas: list[Message]) -> Iterator[Message]:
        for delta in deltas:
            time.sleep(0.15)
            yield delta


class Handler(BaseHTTPRequestHandler):
    server: Model
    protocol_version = "HTTP/1.1"  # By its chunks, a client can tell a cut stream from a whole one.

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        with suppress(ConnectionError):  # The client has stopped the answer.
            try:
                if self.path != "/v1/chat/completions" or not request.get("stream"):
                    raise RefusedError(404, "Only /v1/chat/completions is served, as a stream.")
                self.stream(self.server.answer(request["messages"]))
            except RefusedError as refused:
                self.begin(refused.args[0], "application/json")
                self.chunk(json.dumps({"error": {"message": refused.args[1]}}))
            self.chunk("")

    def stream(self, deltas: Iterator[Message]) -> None:
        self.begin(200, "text/event-stream")
        delta: Message = {}
        for delta in deltas:
            self.event({"delta": {"role": "assistant", **delta}})
        self.event({"delta": {}, "finish_reason": "tool_calls" if "tool_calls" in delta else "stop"})
        self.chunk("data: [DONE]\n\n")

    def event(self, choice: Message) -> None:
        head = {"id": "1", "object": "chat.completion.chunk", "created": int(time.time()), "model": "local"}
        self.chunk(f"data: {json.dumps(head | {'choices': [{'index': 0, **choice}]})}\n\n")

    def begin(self, status: int, content_type: str) -> None:
        self.send_response_only(status)
        self.send_header("Content-Type", content_type)
        self.send_header("Transfer-Encoding", "chunked")
        self.send_header("Connection", "close")
        self.end_headers()

    def chunk(self, text: str) -> None:
        self.wfile.write(f"{len(text):x}\r\n{text}\r\n".encode("ascii"))


if __name__ == "__main__":
    with Model(int(sys.argv[1])) as model:
        print("listening")
        model.serve_forever()
