"""Adds security headers to every response and refuses cross-origin form posts."""

from __future__ import annotations

from typing import TYPE_CHECKING

from starlette.datastructures import Headers, MutableHeaders
from starlette.responses import PlainTextResponse

from effectlog.printable import printable

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; style-src 'self'; script-src 'self'; form-action 'self'; frame-ancestors 'none'; "
        "base-uri 'none'"
    ),
    # With 'no-referrer', browsers would post forms without an origin, and ``Guard`` would refuse them.
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
}


class Guard:
    """Security middleware. It keeps no state and no secret, so several processes can serve the web page."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Refuse cross-origin posts, and add the security headers to every response."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return

        async def send_guarded(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message).update(_HEADERS)
            await send(message)

        app = self._app
        if scope["method"] not in ("GET", "HEAD") and (why := _cross_origin_error(Headers(scope=scope))):
            app = PlainTextResponse(why, 403)
        await app(scope, receive, send_guarded)


def _cross_origin_error(headers: Headers) -> str:
    """Return the error message for a cross-origin post, or an empty string for a same-origin post.

    Browsers send Sec-Fetch-Site over HTTPS and to localhost. Over plain HTTP they send only Origin.
    """
    site, origin, host = headers.get("sec-fetch-site"), headers.get("origin", ""), headers.get("host", "-")
    if site == "same-origin" or (site is None and origin.partition("://")[2] == host):
        return ""
    refused = "This form was not sent by a page of effectlog. Nothing was done."
    if site is not None or origin in ("", "null"):
        return refused
    return (
        f"{refused}\n\nIt came from {printable(origin)}, but the Host header is {printable(host)}. If both "
        "refer to this site, your proxy is replacing that header. Configure the proxy to forward it. For "
        "nginx, use\n\n    proxy_set_header Host $http_host;\n"
    )
