"""The localhost-only, single-user web server behind ``effectlog ui``.

The printed URL contains a one-time token that is exchanged for a cookie. Requests for host names other than
127.0.0.1 and localhost are refused, to prevent DNS rebinding.
"""

from __future__ import annotations

import getpass
import os
import secrets
import signal
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from starlette.requests import Request
from starlette.responses import PlainTextResponse, RedirectResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from effectlog.log import EffectLog
from effectlog.ui import _lacks_extra
from effectlog.ui.access import EXTRA_ACTIONS, Action
from effectlog.ui.app import asgi

try:
    import uvicorn
except ModuleNotFoundError as missing:
    raise _lacks_extra(missing) from missing


_ENDS = (signal.SIGTERM, signal.SIGINT)


class _Login:
    """Middleware that accepts the printed token once, and afterwards requires the session cookie."""

    def __init__(self, app: ASGIApp, port: int) -> None:
        self._app = app
        self._cookie = f"effectlog-{port}"  # Cookies are shared by all ports of a host.
        self._token: str | None = secrets.token_urlsafe(24)
        self._session = secrets.token_urlsafe(24)
        self.address = f"http://127.0.0.1:{port}/?token={self._token}"

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        app = self._app if scope["type"] != "http" else self._app_for(Request(scope))
        await app(scope, receive, send)

    def _app_for(self, request: Request) -> ASGIApp:
        # Accept any port, because a remote editor may forward the server to a different port.
        if request.headers.get("host", "").partition(":")[0] not in ("127.0.0.1", "localhost"):
            return PlainTextResponse("This server accepts only the hosts 127.0.0.1 and localhost.", 421)
        cookie = request.cookies.get(self._cookie, "")
        if secrets.compare_digest(cookie.encode(), self._session.encode()):
            return self._app
        token = request.query_params.get("token", "")
        if self._token is None or not secrets.compare_digest(token.encode(), self._token.encode()):
            return PlainTextResponse(
                "Open the address that 'effectlog ui' printed. It works once; restart to get a new address.",
                401,
            )
        response = RedirectResponse("/", 303, {"Cache-Control": "no-store", "Referrer-Policy": "no-referrer"})
        if request.method == "GET":  # Link previews send HEAD, which must not use up the token.
            self._token = None
            # Browsers omit a "strict" cookie after a click on another site, such as a web terminal on
            # "localhost". "lax" is safe because ``Guard`` refuses cross-origin posts.
            response.set_cookie(self._cookie, self._session, httponly=True, samesite="lax")
        return response


class _Server(uvicorn.Server):
    """A server that stops on a signal without ending the process, so that the log can still be closed."""

    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        earlier = {number: signal.signal(number, self.handle_exit) for number in _ENDS}
        try:
            yield
        finally:
            for number, handler in earlier.items():
                signal.signal(number, handler)


def _local_user() -> str:
    """Return the OS user name to store with decisions. Fall back to the uid, as a container may require."""
    try:
        return getpass.getuser()
    except KeyError, OSError:
        return f"user {os.getuid()}"


async def serve(
    log: EffectLog, port: int, *, read_only: bool, values: bool, ready: Callable[[str], object]
) -> None:
    """Serve the web page until a stop signal arrives. Call ``ready`` with the URL once the port is open."""
    who = _local_user()
    allowed = {Action.LOOK} | ({Action.VALUES} if values else set())
    if not read_only:
        allowed |= set(Action) - {Action.VALUES}
    with socket.create_server(("127.0.0.1", port)) as listening:
        page = asgi(
            log, lambda _, action, __: who if action in allowed else None, extra_actions=EXTRA_ACTIONS
        )
        page.state.read_only = read_only
        login = _Login(page, listening.getsockname()[1])
        config = uvicorn.Config(login, access_log=False, log_level="warning", lifespan="off")
        ready(login.address)
        await _Server(config).serve([listening])
