"""Make httpx clients send the current effect's operation id automatically.

Use ``EffectKeyAuth`` for a client without a custom transport. ``EffectKeyTransport`` and
``AsyncEffectKeyTransport`` wrap any transport, and also work if ``auth=`` changes per request.

An existing idempotency header is never overwritten, and requests outside an effect are unchanged. Within one
effect call, a second, different request with the same operation id raises EffectConflict. A write that gets
a 301 holds the run, unless it is repeated at the new address with its method and body.
"""

from __future__ import annotations

import httpx

from effectlog._core.sending_keys.httpx_adapters import AsyncKeyTransport, KeyAuth, KeyTransport


class EffectKeyAuth(KeyAuth, httpx.Auth):
    """Sends the operation id from a sync or async client: ``httpx.Client(auth=EffectKeyAuth())``.

    An auth hook can't see connection failures, so even after one, the effect may only repeat the same
    request. If the effect may fail over to another host, use ``EffectKeyTransport`` instead.

    Args:
        then: the client's actual authentication, if it needs any.
        default_header: the header name for effects without a destination. By default they send no header.
    """

    def __init__(
        self, then: httpx.Auth | tuple[str, str] | None = None, *, default_header: str | None = None
    ) -> None:
        then = httpx.BasicAuth(*then) if isinstance(then, tuple) else then
        super().__init__(then or httpx.Auth(), default_header)


class EffectKeyTransport(KeyTransport, httpx.BaseTransport):
    """Wraps ``transport``, or the default one, to send the operation id. Pass it to ``httpx.Client``."""

    def __init__(
        self, transport: httpx.BaseTransport | None = None, *, default_header: str | None = None
    ) -> None:
        super().__init__(transport, default_header)


class AsyncEffectKeyTransport(AsyncKeyTransport, httpx.AsyncBaseTransport):
    """The equivalent of ``EffectKeyTransport`` for ``httpx.AsyncClient(transport=...)``."""

    def __init__(
        self, transport: httpx.AsyncBaseTransport | None = None, *, default_header: str | None = None
    ) -> None:
        super().__init__(transport, default_header)
