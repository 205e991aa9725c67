"""``examples/support_chat.py`` under uvicorn, between its stand-ins, which a test can hold up or spoil."""

from __future__ import annotations

import json
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import local_model
import local_shop

from support.moved_time import DAY, MovedTime
from support.peers import in_thread
from support.polling import eventually_sync
from support.running_example import RunningExample
from support.terminal import Terminal

ENDS = ("done", "stopped", "failed")
CUT_OFF = {"content": "I on"}


def size(messages: list[dict]) -> int:
    return sum(len(message.get("content") or "") for message in messages)


class Trap:
    """Holds up one request until the test lets it go."""

    def __init__(self) -> None:
        self.place: object = None
        self._sprung, self._open = threading.Event(), threading.Event()

    def passes(self, place: object) -> None:
        if place == self.place:
            self.place = None
            self._sprung.set()
            self._open.wait()

    def wait(self) -> None:
        eventually_sync(self._sprung.is_set)

    def open(self) -> None:
        self._open.set()


class ModelHandler(local_model.Handler):
    is_cut_off = False

    def event(self, choice):
        if self.is_cut_off:
            choice["finish_reason"] = "length"
        self.is_cut_off = choice["delta"].items() >= CUT_OFF.items()
        super().event(choice)


class Model(local_model.Model):
    """It doesn't pause. Its trap's places are ("model", N): after the first delta of request number N."""

    def __init__(self, trap: Trap) -> None:
        super().__init__()
        self.RequestHandlerClass = ModelHandler
        self.reset(trap)

    def reset(self, trap: Trap) -> None:
        self.trap = trap
        self.context = 1_000_000
        """How many characters of messages it takes. An answer is cut off where they end."""
        self.requests: list[list[dict]] = []
        self.status = 0
        """With which each request is turned away."""
        self.cuts = 0
        """How many more streams end after their first delta."""

    def answer(self, messages):
        self.requests.append(messages)
        if self.status:
            raise local_model.RefusedError(self.status, "Not now.")
        if size(messages) > self.context:
            raise local_model.RefusedError(400, "The request exceeds the available context size.")
        deltas = super().answer(messages)
        return iter([CUT_OFF]) if size(messages) + len(local_model.ABOUT_ME) > self.context else deltas

    def slowly(self, deltas):
        number = len(self.requests)
        yield deltas[0]
        self.trap.passes(("model", number))
        if self.cuts:
            self.cuts -= 1
            raise ConnectionAbortedError
        yield from deltas[1:]

    def prompts(self, request: int = -1) -> list[str]:
        return [message["content"] for message in self.requests[request] if message["role"] == "user"]


class Shop(local_shop.Shop):
    """Its trap's places are ("before", PATH) and ("after", PATH) it has applied a request.

    A read of an order's refund has the PATH "refunded".
    """

    def __init__(self, trap: Trap) -> None:
        super().__init__()
        self.reset(trap)

    def reset(self, trap: Trap) -> None:
        self.trap, self.refunds, self.mailed = trap, {}, []
        self.requests: Counter[str] = Counter()
        self.status = 0

    def answer(self, request, fields, key):
        path = "refunded" if request.startswith("GET /refunds") else request.split("/")[1]
        self.requests[path] += 1
        self.trap.passes(("before", path))
        answer = (self.status, "Not now.") if self.status else super().answer(request, fields, key)
        self.trap.passes(("after", path))
        return answer

    @property
    def refunded(self) -> list[str]:
        return [order for order, _ in self.refunds.values()]


class Server(RunningExample):
    """One uvicorn, and a customer of the chat "ann.b-1" on it."""

    def __init__(self, chat: Chat, stack: ExitStack) -> None:
        variables = {
            "MODEL_URL": f"http://127.0.0.1:{chat.model.server_port}/v1",
            "SHOP_URL": f"http://127.0.0.1:{chat.shop.server_port}",
            "PYDANTIC_AI_NO_VERSION_CHECK": "1",
        }
        arguments = ["moved_chat:app", "--timeout-graceful-shutdown=1"]
        super().__init__(chat.folder, stack, arguments, variables, "/chats/ann.b-1/")

    def say(self, turn: str, text: str) -> None:
        self.http.put(f"turns/{turn}", json={"text": text}).raise_for_status()

    def stop(self, turn: str) -> None:
        self.http.post(f"turns/{turn}/stop").raise_for_status()

    def decide(self, turn: str, *, ok: object) -> int:
        return self.http.post(f"turns/{turn}/approval", json={"ok": ok}).status_code

    def events(self, turn: str) -> Iterator[dict[str, str]]:
        with self.http.stream("GET", f"turns/{turn}/events") as response:
            for line in response.raise_for_status().iter_lines():
                if line.startswith("data:"):
                    yield json.loads(line[5:])

    def reach(self, turn: str, status: str = "done") -> str:
        """Wait for the status, as a reloaded page would, and return the text."""
        with closing(self.events(turn)) as events:
            last = next(event for event in events if event["status"] in (status, *ENDS))
        assert last["status"] == status, self.output
        return last["text"]


class Chat:
    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder, self.clock, self._stack = folder, MovedTime(str(folder / "runs.db"), folder), stack
        self.trap = Trap()
        self.model = stack.enter_context(in_thread(Model(self.trap)))
        self.shop = stack.enter_context(in_thread(Shop(self.trap)))
        stack.callback(lambda: self.trap.open())  # noqa: PLW0108 - `reset` replaces the trap

    def reset(self) -> None:
        """Let the stand-ins forget everything, for the next test on the same server."""
        self.trap.open()
        self.trap = Trap()
        self.model.reset(self.trap)
        self.shop.reset(self.trap)

    def serve(self) -> Server:
        return Server(self, self._stack)

    def command(self, *words: str):
        return Terminal(self.folder, self.clock.store).inside(*words)

    def pass_time(self, seconds: float = DAY, step: float = 0.0) -> None:
        self.clock.pass_time(seconds, step)
