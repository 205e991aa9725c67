"""Breaks off a model's stream that ends before its answer does, so that no part is recorded as the whole.

A proxy may close its response cleanly after the model has died. The SDKs then end the stream as usual, and
they hide ``[DONE]``, which is the only end mark of some compatible servers. So we read the events that an SDK
has decoded, by its private ``_iter_events``. After a rename, only the frameworks' own checks are left.
Tested in ``test_early_ends.py``.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Generator
from contextlib import aclosing, closing, suppress
from typing import Any, Final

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
_GAVE_UP: Final = ("abort", "error", "insufficient_system_resource")
"""The finish reasons by which vLLM and DeepSeek say that they have dropped the answer."""


def ended_early() -> ConnectionAbortedError:
    """Return the error for a stream without an end mark. It counts like any connection that is lost."""
    return ConnectionAbortedError(
        "the model's stream ended without an end mark, so its answer may be cut short and was not recorded. "
        "If your server never sends one, don't stream: give a LangChain model streaming=False, or call "
        "pydantic-ai's agent.run() without an event_stream_handler"
    )


def _may_end_after(event: Any) -> bool:
    """Whether the event marks the answer's end. Raises if it says that the server has given up."""
    if event.data.startswith("[DONE]"):
        return True
    try:
        data = event.json()
    except ValueError:
        return False  # The SDK has skipped it too, as it does a ping.
    match data:
        case {"choices": [{"finish_reason": str(reason)}, *_]} if reason in _GAVE_UP:
            raise ConnectionAbortedError(
                f"the model's server broke its answer off with the reason {reason!r}, so it was not recorded"
            )
        case {"choices": [{"finish_reason": reason}, *_]} | {"delta": {"stop_reason": reason}}:
            return bool(reason)
        case {"response": {"background": True}}:
            return True  # The answer goes on at the provider, where pydantic-ai fetches the rest.
        case {"type": kind}:
            return kind in _LAST_EVENTS
    return False


def _checked(events: Generator[Any]) -> Generator[Any]:
    whole = False
    with closing(events):
        for event in events:
            yield event  # First, so that the SDK raises its own error for an error event.
            whole |= _may_end_after(event)
    if not whole:
        raise ended_early()


async def _checked_async(events: AsyncGenerator[Any]) -> AsyncGenerator[Any]:
    whole = False
    async with aclosing(events):
        async for event in events:
            yield event
            whole |= _may_end_after(event)
    if not whole:
        raise ended_early()


def _iter_events(wrapped: Any, stream: Any, args: Any, kwargs: Any) -> Any:
    events, request = wrapped(*args, **kwargs), current_request()
    if request and request.spec.name == MODEL_REQUEST and stream.response.url.path.endswith(_ANSWERS):
        if isinstance(events, AsyncGenerator):
            return _checked_async(events)
        if isinstance(events, Generator):
            return _checked(events)
    return events


def _watch(sdk: Any) -> None:
    with suppress(AttributeError):
        for kind in (sdk.Stream, sdk.AsyncStream):
            wrapt.wrap_function_wrapper(kind, "_iter_events", _iter_events)


for _sdk in _SDKS:
    wrapt.register_post_import_hook(_watch, _sdk)
