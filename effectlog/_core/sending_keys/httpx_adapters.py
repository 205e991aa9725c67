"""Implement the auth and transport classes shared by the httpx and httpx2 integrations.

Each integration mixes these classes with its library's base classes. A transport works with either library.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import AsyncGenerator, AsyncIterator, Generator, Iterator
from contextlib import contextmanager
from functools import cache
from itertools import pairwise
from typing import Any, ClassVar, Final

from effectlog._base.internals.of_clients import is_a
from effectlog._core.sending_keys.one_request import (
    Sending,
    is_token_request,
    key_header,
    read_while_sent,
    read_while_sent_async,
)

_NEVER_CONNECTED: Final = (
    "httpx.ConnectError",
    "httpx.ConnectTimeout",
    "httpx.PoolTimeout",
    "httpx.UnsupportedProtocol",
)
_lock: Final = threading.Lock()


def _library_of(request: Any) -> Any:
    """Return the module, ``httpx`` or ``httpx2``, that built the request. SDKs are migrating to httpx2."""
    return sys.modules[type(request).__mro__[-2].__module__.partition(".")[0]]


class _SendsKey:
    _default: str | None

    @contextmanager
    def _sending(self, request: Any) -> Iterator[Sending]:
        """Add the idempotency header, and compare the request with the first request that used the key."""
        library, stream = _library_of(request), request.stream
        body = request.read() if isinstance(stream, library.ByteStream) else stream
        header = key_header(self._default)
        if header is not None and not is_token_request(request.headers, body):
            request.headers.setdefault(*header)
        key = None if header is None else request.headers.get(header[0])
        with Sending(request.method, str(request.url), request.headers, key, body) as sending:
            if sending.reads_body:
                request.stream = checked = _stream_type(library)(sending, stream)
            try:
                yield sending
            except Exception as error:
                if self._never_connected(error):
                    sending.did_nothing()
                raise
            finally:
                if sending.reads_body and request.stream is checked:
                    request.stream = stream

    def _never_connected(self, error: Exception) -> bool:  # noqa: ARG002 - transports override this
        return False


class _CheckedStream:
    """A streamed request body that is compared with the first request's body while it is sent."""

    def __init__(self, sending: Sending, body: Any) -> None:
        self._sending = sending
        self._body = body

    def __iter__(self) -> Iterator[bytes]:
        return read_while_sent(self._sending, self._body)

    def __aiter__(self) -> AsyncIterator[bytes]:
        return read_while_sent_async(self._sending, self._body)


@cache
def _stream_type(library: Any) -> Any:
    return type("CheckedStream", (_CheckedStream, library.SyncByteStream, library.AsyncByteStream), {})


class KeyAuth(_SendsKey):
    """Adds the idempotency header through the auth hook, for clients without a custom transport."""

    def __init__(self, then: Any, default_header: str | None) -> None:
        self._then = then
        self._default = default_header

    def sync_auth_flow(self, request: Any) -> Generator[Any, Any]:
        with self._sending(request) as sending:
            flow, response = self._then.sync_auth_flow(request), None
            try:
                outgoing = next(flow)
                while True:
                    response = yield outgoing
                    outgoing = flow.send(response)
            except StopIteration:
                _note_response(sending, response)
            finally:
                flow.close()

    async def async_auth_flow(self, request: Any) -> AsyncGenerator[Any, Any]:
        with self._sending(request) as sending:
            flow, response = self._then.async_auth_flow(request), None
            try:
                outgoing = await anext(flow)
                while True:
                    response = yield outgoing
                    outgoing = await flow.asend(response)
            except StopAsyncIteration:
                _note_response(sending, response)
            finally:
                await flow.aclose()


class _Transport(_SendsKey):
    _plain: ClassVar[str]
    """The class name of the library's default transport."""

    def __init__(self, transport: Any, default_header: str | None) -> None:
        self._transport = transport
        self._default = default_header

    def _inner(self, request: Any) -> Any:
        if self._transport is None:
            with _lock:
                self._transport = self._transport or getattr(_library_of(request), self._plain)()
        return self._transport

    def _never_connected(self, error: Exception) -> bool:
        # Trust only the default transport: a custom transport may have retried after a lost response.
        return is_a(self._transport, f"httpx.{self._plain}") and is_a(error, *_NEVER_CONNECTED)


class KeyTransport(_Transport):
    """Adds the current effect's operation id to each request."""

    _plain = "HTTPTransport"

    def handle_request(self, request: Any) -> Any:
        with self._sending(request) as sending:
            response = self._inner(request).handle_request(request)
            _note_response(sending, response)
            return response

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()


class AsyncKeyTransport(_Transport):
    _plain = "AsyncHTTPTransport"

    async def handle_async_request(self, request: Any) -> Any:
        with self._sending(request) as sending:
            response = await self._inner(request).handle_async_request(request)
            _note_response(sending, response)
            return response

    async def aclose(self) -> None:
        if self._transport is not None:
            await self._transport.aclose()


def _note_response(sending: Sending, response: Any) -> None:
    if response is not None:
        # An auth hook sees only the end of the redirects. httpx keeps the body unless it changes the method.
        for hop, after in pairwise([*response.history, response]):
            if (method := hop.request.method) != after.request.method:
                sending.note_redirect(method, str(hop.url), hop.status_code, hop.headers.get("Location"))
                sending.check_redirect(str(after.url), (after.request.method, False))
        sending.responded(response.status_code, response.headers.get("Location"))
