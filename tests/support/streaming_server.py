"""A model's provider that streams the events that a test gives it, and the events of each API's answer."""

from __future__ import annotations

import base64
import json
import struct
import zlib
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

WORDS = ("Your refund was", " not made.")
ARGUMENTS = ('{"cents": 19', "99}")
DONE = "data: [DONE]\n\n"


class StreamingServer(ThreadingHTTPServer):
    """It streams the next of ``streams`` for each request, and repeats the last."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.streams: list[list[str]] = []
        self.first_ending = "last chunk"
        """How the first response ends. Only "cut" breaks HTTP's rules. With "close", it has no length."""
        self.requests = 0


class _Handler(BaseHTTPRequestHandler):
    server: StreamingServer
    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        server, asked = self.server, json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        ending = "last chunk" if server.requests else server.first_ending
        parts = server.streams[min(server.requests, len(server.streams) - 1)]
        server.requests += 1
        kind = "text/event-stream"
        if self.path.endswith("invoke-with-response-stream"):
            kind = "application/vnd.amazon.eventstream"
        elif not asked.get("stream"):
            whole = {"index": 0, "message": {"role": "assistant", "content": "".join(WORDS)}}
            kind, parts = "application/json", [json.dumps(_CHAT | {"choices": [whole]})]
        self.send_response_only(200)
        self.send_header("Content-Type", kind)
        self.send_header("Connection", "close")
        if ending != "close":
            self.send_header("Transfer-Encoding", "chunked")
            parts = [f"{len(part):x}\r\n{part}\r\n" for part in parts + [""] * (ending == "last chunk")]
        with suppress(OSError):
            self.end_headers()
            self.wfile.write("".join(parts).encode("latin-1"))


def event(data: dict[str, Any]) -> str:
    name = f"event: {data['type']}\n" if "type" in data else ""
    return f"{name}data: {json.dumps(data)}\n\n"


def as_bedrock_frame(text: str) -> str:
    """Return the event in AWS's binary form, with a character for each byte."""
    data = text.partition("data: ")[2].strip().encode()
    payload = json.dumps({"bytes": base64.b64encode(data).decode()}).encode()
    headers = b"\x0b:event-type\x07\x00\x05chunk\x0d:message-type\x07\x00\x05event"
    frame = struct.pack(">II", 16 + len(headers) + len(payload), len(headers))
    frame += struct.pack(">I", zlib.crc32(frame)) + headers + payload
    return (frame + struct.pack(">I", zlib.crc32(frame))).decode("latin-1")


_CHAT = {"id": "1", "created": 1, "model": "model", "object": "chat.completion"}


def chunk(finish_reason: str | None = None, **delta: Any) -> str:
    choice = {"index": 0, "delta": delta, "finish_reason": finish_reason}
    return event(_CHAT | {"object": "chat.completion.chunk", "choices": [choice]})


def _by_chat(tool: bool) -> list[list[str]]:
    if not tool:
        first, rest = (chunk(content=words) for words in WORDS)
        return [[chunk(role="assistant", content="")], [first], [rest], [chunk("stop"), DONE]]
    call = {"index": 0, "id": "call_1", "type": "function", "function": {"name": "refund", "arguments": ""}}
    first, rest = (chunk(tool_calls=[{"index": 0, "function": {"arguments": part}}]) for part in ARGUMENTS)
    return [[chunk(role="assistant", tool_calls=[call])], [first], [rest], [chunk("tool_calls"), DONE]]


def _by_responses(tool: bool) -> list[list[str]]:
    head = {"id": f"resp_{tool:d}", "object": "response", "created_at": 1, "model": "model", "output": []}
    at = {"item_id": "item_1", "output_index": 0, "content_index": 0}
    if tool:
        item = {"type": "function_call", "id": "item_1", "call_id": "call_1", "name": "refund"}
        begun, ended = item | {"arguments": ""}, item | {"arguments": "".join(ARGUMENTS)}
        deltas = [{"type": "response.function_call_arguments.delta", "delta": part} for part in ARGUMENTS]
    else:
        item = {"type": "message", "id": "item_1", "role": "assistant"}
        text = {"type": "output_text", "text": "".join(WORDS), "annotations": []}
        begun, ended = item | {"content": []}, item | {"content": [text]}
        deltas = [{"type": "response.output_text.delta", "delta": part, "logprobs": []} for part in WORDS]
    stages = [
        [
            {"type": "response.created", "response": head | {"status": "in_progress"}},
            {"type": "response.output_item.added", "item": begun},
        ],
        deltas[:1],
        [deltas[1], {"type": "response.output_item.done", "item": ended}],
        [{"type": "response.completed", "response": head | {"status": "completed", "output": [ended]}}],
    ]
    return [[event(at | one) for one in stage] for stage in stages]


def _by_messages(tool: bool) -> list[list[str]]:
    usage = {"input_tokens": 1, "output_tokens": 1}
    head = {"id": "1", "type": "message", "role": "assistant", "model": "model", "usage": usage}
    if tool:
        block = {"type": "tool_use", "id": "call_1", "name": "refund", "input": {}}
        deltas = [{"type": "input_json_delta", "partial_json": part} for part in ARGUMENTS]
    else:
        block, deltas = {"type": "text", "text": ""}, [{"type": "text_delta", "text": part} for part in WORDS]
    first, rest = ({"type": "content_block_delta", "index": 0, "delta": delta} for delta in deltas)
    end = {"stop_reason": "tool_use" if tool else "end_turn", "stop_sequence": None}
    stages = [
        [
            {"type": "message_start", "message": head | {"content": [], "stop_reason": None}},
            {"type": "content_block_start", "index": 0, "content_block": block},
            {"type": "ping"},
        ],
        [first],
        [rest, {"type": "content_block_stop", "index": 0}],
        [{"type": "message_delta", "delta": end, "usage": usage}, {"type": "message_stop"}],
    ]
    return [[event(one) for one in stage] for stage in stages]


APIS = {"chat": _by_chat, "responses": _by_responses, "messages": _by_messages}


def answer(api: str, stages: int = 4, *, tool: bool = False) -> list[str]:
    """Return the events of the first stages: the opening, the first half, the second, and the end marks."""
    return [one for stage in APIS[api](tool)[:stages] for one in stage]
