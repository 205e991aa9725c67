"""The forms of the responses of requests, httpx and httpx2. They keep nothing that authenticates a caller."""

from __future__ import annotations

import json
import sys
from contextlib import suppress
from datetime import timedelta
from typing import Any
from urllib.parse import urlsplit

from effectlog._base.hiding import in_urls, swap
from effectlog.codec.classes import BadValueError, Form, type_name


def is_credential(header: object) -> bool:
    return str(header).lower().endswith(("cookie", "cookie2", "authorization", "api-key"))


def bare_url(url: object) -> str:
    """Return the URL without its user, password, query and fragment, or a chat service's token."""
    parts = urlsplit(str(url or ""))
    bare = parts._replace(netloc=parts.netloc.rpartition("@")[2], query="", fragment="").geturl()
    return swap(bare, in_urls(bare))


def bare_request(library: str, method: str, url: str) -> Any:
    """Return a request without headers or a body. Raises KeyError if this process lacks the library."""
    if library != "requests":
        return sys.modules["httpx2" if library == "httpx2" else "httpx"].Request(method, url)
    request = sys.modules[library].PreparedRequest()
    request.method, request.url = method, url
    request.prepare_headers(None)
    return request


def _encode(response: Any) -> dict[str, Any]:
    held, is_httpx = vars(response), hasattr(response, "reason_phrase")
    # Reading a stream here would take it from the caller, and may never end.
    if held.get("_content", False) is False and (is_httpx or response.raw is not None):
        load = "`.read()` or `await .aread()`" if is_httpx else "`.content`"
        reason = f"its body is a stream that is not loaded: use {load} first, or return what you need of it"
        raise BadValueError(reason, type_name(type(response)))
    request = held.get("_request" if is_httpx else "request")
    headers = response.headers.multi_items() if is_httpx else response.headers.items()
    body, seconds = response.content or b"", 0.0
    with suppress(RuntimeError):  # httpx has no time for a response that no client has received.
        seconds = response.elapsed.total_seconds()
    with suppress(UnicodeDecodeError):  # A person can read text in the run's record.
        body = body.decode()
    return {
        "status": response.status_code,
        "reason": response.reason_phrase if is_httpx else response.reason,
        "method": request.method if request else "GET",
        "url": bare_url(request and request.url if is_httpx else response.url),
        "headers": [[name, text] for name, text in headers if not is_credential(name)],
        "encoding": response.encoding,
        "seconds": seconds,
        "body": body,
    }


def _decode(cls: Any, stored: Any) -> Any:
    """Rebuild a response. A person's answer may lack all but the status, and have JSON as its body."""
    if not isinstance(stored, dict) or not isinstance(stored.get("status", ""), int | None):
        raise TypeError('give the response as {"status": 200, "body": …}')
    library = sys.modules[cls.__module__.partition(".")[0]]
    body, headers = stored.get("body", ""), stored.get("headers", [])
    method, url, reason = stored.get("method", "GET"), stored.get("url", ""), stored.get("reason")
    if not isinstance(body, bytes):
        body = (body if isinstance(body, str) else json.dumps(body)).encode()
    request = bare_request(library.__name__, method, url)
    if library.__name__ == "requests":
        response = cls()
        response.status_code, response.reason, response.url = stored["status"], reason, url
        response._content, response._content_consumed = body, True
        response.headers.update(headers)
        response.request = request
    else:
        extensions = {"reason_phrase": reason.encode()} if reason else {}
        response = cls(stored["status"], content=body, request=request, extensions=extensions)
        # They are set last, or httpx would decompress the body again.
        response.headers = library.Headers(headers, encoding="utf-8")
    response.encoding = stored.get("encoding", "utf-8")
    response.elapsed = timedelta(seconds=stored.get("seconds", 0))
    return response


def _identity(response: Any) -> list[Any]:
    stored = _encode(response)
    return [stored["status"], stored["url"], stored["body"]]


RESPONSE = Form(_encode, _decode, _identity)
