"""Breaks off a model's stream that ends before its answer does, so that no part is recorded as the whole.

A proxy may close its response cleanly after the model has died. The SDKs then end the stream as usual, and
they hide ``[DONE]``, which is the only end mark of some compatible servers. So we read the events that an SDK
has decoded, by its private ``_iter_events``. After a rename, only the frameworks' own checks are left.
Tested in ``test_early_ends.py``.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Generator
from contextlib import aclosing, closing, suppress
from dataclasses import dataclass
from typing import Any, Final, NoReturn

import wrapt

from effectlog._base.model import MODEL_REQUEST
from effectlog._core.context import current_request

_SDKS: Final = ("openai", "anthropic", "groq")
_ANSWERS: Final = (
    "/completions",
    "/responses",
    "/messages",
    ":streamRawPredict",
    "/invoke-with-response-stream",
)
"""The paths that stream an answer. A handler of its events may stream something else, such as speech."""
_LAST_EVENTS: Final = ("message_stop", "response.completed", "response.incomplete", "response.failed")
GAVE_UP: Final = ("abort", "error", "insufficient_system_resource")
"""The finish reasons by which vLLM, Mistral and DeepSeek say that they have dropped the answer."""


def ended_early() -> ConnectionAbortedError:
    """Return the error for a stream without an end mark. It counts like any connection that is lost."""
    return ConnectionAbortedError(
        "the model's stream ended without an end mark, so its answer may be cut short and was not recorded. "
        "If your server never sends one, don't stream: give a LangChain model streaming=False, or call "
        "pydantic-ai's agent.run() without an event_stream_handler"
    )


@dataclass
class _Answer:
    """Follows the events of one stream."""

    sdk: Any
    request: Any
    is_whole: bool = False

    def before(self, event: Any) -> None:
        """Judge ``[DONE]``, at which the SDK stops. Only chat completions have it as their own end mark."""
        if event.data.startswith("[DONE]"):
            self.is_whole |= self.request.url.path.endswith("/completions")
            self.end()

    def after(self, event: Any) -> None:
        """Judge an event that the SDK has taken, and so has raised no error of its own for."""
        try:
            data = event.json()
        except ValueError:
            return  # The SDK has skipped it too, as it does a ping.
        match data:
            case {"choices": [{"finish_reason": reason}, *_]} if reason in GAVE_UP:
                text = f"the model's server broke its answer off ({reason!r}), so it was not recorded"
                self._break_off(ConnectionAbortedError(text))
            case {"choices": [{"finish_reason": reason}, *_]} | {"delta": {"stop_reason": reason}}:
                self.is_whole |= bool(reason)
            case {"response": {"background": True}}:
                self.is_whole = True  # It goes on at the provider, where pydantic-ai fetches the rest.
            case {"type": kind}:
                self.is_whole |= kind in _LAST_EVENTS

    def end(self) -> None:
        if not self.is_whole:
            self._break_off(ended_early())

    def _break_off(self, cause: Exception) -> NoReturn:
        """Raise what the SDK does for a lost connection, so that a framework's fallback model takes over."""
        raise self.sdk.APIConnectionError(message=str(cause), request=self.request) from cause


def _checked(events: Generator[Any], answer: _Answer) -> Generator[Any]:
    with closing(events):
        for event in events:
            answer.before(event)
            yield event
            answer.after(event)
    answer.end()


async def _checked_async(events: AsyncGenerator[Any], answer: _Answer) -> AsyncGenerator[Any]:
    async with aclosing(events):
        async for event in events:
            answer.before(event)
            yield event
            answer.after(event)
    answer.end()


def _watch(sdk: Any) -> None:
    def iter_events(wrapped: Any, stream: Any, args: Any, kwargs: Any) -> Any:
        events, request = wrapped(*args, **kwargs), current_request()
        if request and request.spec.name == MODEL_REQUEST and stream.response.url.path.endswith(_ANSWERS):
            answer = _Answer(sdk, stream.response.request)
            if isinstance(events, AsyncGenerator):
                return _checked_async(events, answer)
            if isinstance(events, Generator):
                return _checked(events, answer)
        return events

    with suppress(AttributeError):
        for kind in (sdk.Stream, sdk.AsyncStream):
            wrapt.wrap_function_wrapper(kind, "_iter_events", iter_events)


for _sdk in _SDKS:
    wrapt.register_post_import_hook(_watch, _sdk)
