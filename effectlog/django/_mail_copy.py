"""Turns a Django message into plain values, and back. Rendered bytes won't do: anymail reads attributes.

The values are a stored format. They name no class, so that they outlast an upgrade of Django or the project.
"""

import re
from collections.abc import Mapping
from copy import copy
from datetime import date, time, timedelta
from decimal import Decimal
from email.header import Header
from email.headerregistry import Address
from email.message import Message, MIMEPart
from email.mime.base import MIMEBase
from importlib import import_module
from typing import Any
from uuid import UUID

from django.conf import settings
from django.core import mail
from django.core.mail import EmailMessage, EmailMultiAlternatives
from django.core.mail.backends import smtp
from django.utils.functional import Promise

from effectlog._base.internals.of_clients import is_a
from effectlog.django import _anymail

_FIELDS = {
    *("subject", "body", "from_email", "to", "cc", "bcc", "reply_to", "extra_headers", "attachments"),
    *("alternatives", "content_subtype", "mixed_subtype", "alternative_subtype", "encoding"),
}
_NO_CONTENT = {"connection", "_connection", "anymail_status"}
_STAMPS = {"date": "Thu, 01 Jan 2026 00:00:00 +0000", "message-id": "<same@effectlog.invalid>"}
_BOUNDARY = re.compile(rb"={15}\d+==")


def runs_other_code(backend: Any) -> bool:
    """Whether sending calls code beside a known backend's, which may read any attribute or table."""
    package = type(backend).__module__.partition(".")[0]
    if package == "django_ses":
        choices = (getattr(settings, f"AWS_SES_{name}", None) for name in ("CONFIGURATION_SET", "TENANT"))
        has_receivers = import_module("django_ses.signals").message_sent.has_listeners(type(backend))
        return (
            has_receivers or any(map(callable, choices)) or getattr(settings, "AWS_SES_USE_BLACKLIST", False)
        )
    return _anymail.has_receivers(backend) if package == "anymail" else package != "django"


def fields_of(message: Any, backend: Any) -> dict[str, Any]:
    """Copy what the backend may read. Raises if the mail is invalid, or if its copy would differ."""
    names, payload = set(_FIELDS), None
    if is_a(backend, "anymail.AnymailBaseBackend"):
        payload = backend.build_message_payload(_twin(message), backend.send_defaults)
        names |= {name for name, *_ in payload.anymail_message_attrs + payload.esp_message_attrs}
    elif isinstance(backend, smtp.EmailBackend):
        _check_addresses(message, backend)
    if runs_other_code(backend):
        names |= {*vars(message), *(name for name in dir(message) if name[0] != "_")} - _NO_CONTENT
    fields = {"attachments": list(map(_part_fields, message.attachments))}
    for name in sorted(names - fields.keys()):
        default = getattr(EmailMultiAlternatives, name, ...)  # Django 6 refuses two defaults of Django 5.
        if (value := getattr(message, name, default)) is not default and not callable(value):
            fields[name] = _plain(value, name)
    if payload and fields.get("send_at"):
        fields["send_at"] = payload.aware_datetime(fields["send_at"])  # In the caller's time zone.
    _check_copy(message, fields, is_checked=payload is not None)
    return fields


def message_of(fields: dict[str, Any]) -> Any:
    """Rebuild a message from the result of ``fields_of``."""
    message: Any = EmailMultiAlternatives() if "alternatives" in fields else EmailMessage()
    vars(message).update(fields, attachments=list(map(_part_of, fields["attachments"])))
    if "alternatives" in fields:  # Each is a named tuple.
        message.alternatives = EmailMultiAlternatives(alternatives=fields["alternatives"]).alternatives
    return message


def _check_addresses(message: Any, backend: Any) -> None:
    for address in (message.from_email, *message.recipients()):
        if hasattr(backend, "prep_address"):  # Django 6
            backend.prep_address(address)
        else:
            vars(smtp)["sanitize_address"](address, message.encoding or settings.DEFAULT_CHARSET)


def _plain(value: Any, name: str) -> Any:
    """Copy a value. The codec would also take a row or an object, which a worker may be unable to load."""
    if isinstance(value, str | Promise | Address | Header):
        return str.__str__(value if isinstance(value, str) else str(value))
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    if isinstance(value, Mapping):
        return {_plain(key, name): _plain(one, name) for key, one in value.items()}
    if isinstance(value, list | tuple):
        return (list if isinstance(value, list) else tuple)(_plain(one, name) for one in value)
    if value is None or isinstance(value, int | float | Decimal | UUID | date | time | timedelta):
        return value
    raise TypeError(f"its attribute {name!r} holds an object of type {type(value).__name__}")


def _part_fields(part: Any) -> Any:
    if not isinstance(part, Message):
        return _plain(list(part), "attachments")
    body = vars(part)["_payload"]  # ``get_payload`` would decode 8-bit text.
    return {
        "modern": isinstance(part, MIMEPart),
        "headers": [[name, str(value)] for name, value in part.items()],
        "body": list(map(_part_fields, body)) if part.is_multipart() else _plain(body, "attachments"),
    }


def _part_of(stored: Any) -> Any:
    if isinstance(stored, list):
        return mail.EmailAttachment(*stored)
    part, body = MIMEPart() if stored["modern"] else MIMEBase("text", "plain"), stored["body"]
    del part["Content-Type"], part["MIME-Version"]
    for name, value in stored["headers"]:
        part[name] = value
    part.set_payload(list(map(_part_of, body)) if isinstance(body, list) else body)
    return part


def _check_copy(message: Any, fields: dict[str, Any], *, is_checked: bool) -> None:
    if len({name.lower() for name in message.extra_headers}) < len(message.extra_headers):
        raise ValueError("the names of two headers differ only in case")  # The mail effect would keep one.
    if not _is_simple(message):
        if _rendered(message) != _rendered(message_of(fields)):
            raise ValueError(f"a copy of this {type(message).__name__} would be rendered differently")
    elif not is_checked:
        message.message()  # Views rely on its error for a line break in a header.


def _is_simple(message: Any) -> bool:
    """Whether Django renders the message from its plain fields alone, so that the copy needs no proof."""
    return (
        type(message) in (EmailMessage, EmailMultiAlternatives)
        and isinstance(message, EmailMultiAlternatives) == hasattr(message, "alternatives")
        and vars(message).keys() <= _FIELDS | _NO_CONTENT
        and not any(isinstance(one, Message) for one in message.attachments)
    )


def _twin(message: Any) -> Any:
    """Return a copy to render, because a subclass may add an attachment or a header each time."""
    twin = object.__new__(type(message))
    vars(twin).update({k: copy(v) if isinstance(v, list | dict) else v for k, v in vars(message).items()})
    return twin


def _rendered(message: Any) -> tuple[bytes, list[str]]:
    twin, given = _twin(message), {name.lower() for name in message.extra_headers}
    twin.extra_headers = {**twin.extra_headers, **{k: v for k, v in _STAMPS.items() if k not in given}}
    return _BOUNDARY.sub(b"", twin.message().as_bytes()), list(map(str, twin.recipients()))
