"""The form of Stripe's objects: ``[fields, context]``, where the context never holds the API key."""

# ruff: noqa: SLF001 - Stripe has no public way to read or restore an object's context.
from __future__ import annotations

import sys
from functools import cache
from typing import Any

from effectlog.codec.classes import Form

_OPTIONS = ("stripe_account", "stripe_context", "stripe_version")
_UNKEPT_PARAMETERS = ("api_key", "headers", "idempotency_key")
_KEPT_HEADERS = ("request-id", "idempotency-key", "idempotent-replayed", "stripe-version")


class _UnstoredKey:
    """Stands for a key other than the global one. It raises when Stripe's client writes it into a header."""

    def __str__(self) -> str:
        raise sys.modules["stripe"].AuthenticationError(
            "this object was rebuilt from effectlog's store, which never holds an API key, and it was not "
            "made with stripe.api_key. Nothing was sent. Pass api_key= to this call, or set its .api_key"
        )


def _fields(value: Any) -> dict[str, Any]:
    fields: dict[str, Any] = value if isinstance(value, dict) else value._data  # Old releases subclass dict.
    return fields


def _encode(value: Any) -> list[Any]:
    stripe, options, response = sys.modules["stripe"], value._requestor._options, value.last_response
    scope = getattr(options, "stripe_context", None)
    context = {
        "own_key": options.api_key != stripe.api_key or options.base_addresses.get("api") != stripe.api_base,
        "stripe_account": options.stripe_account,
        "stripe_context": scope and str(scope),
        "stripe_version": options.stripe_version != stripe.api_version and options.stripe_version,
        # Without its filters, a list's next page would hold other customers' objects.
        "parameters": {k: v for k, v in value._retrieve_params.items() if k not in _UNKEPT_PARAMETERS},
        "unsaved": sorted(value._unsaved_values),
        "response": response
        and [
            response.code,
            {k.lower(): v for k, v in response.headers.items() if k.lower() in _KEPT_HEADERS},
        ],
    }
    return [dict(_fields(value)), {name: part for name, part in context.items() if part}]


def _decode(cls: Any, stored: list[Any]) -> Any:
    fields, context = stored
    value = cls()
    own = {name: context[name] for name in _OPTIONS if name in context}
    if context.get("own_key"):
        own["api_key"] = _UnstoredKey()
    options = _options_class(tuple(own))()
    vars(options).update(own)
    value._requestor = type(value._requestor)(options)
    dict.update(_fields(value), fields)
    value._previous, value._retrieve_params = fields, context.get("parameters", {})
    value._unsaved_values = set(context.get("unsaved", ()))
    if "response" in context:
        value._last_response = sys.modules["stripe"].StripeResponse(str(value), *context["response"])
    return value


@cache
def _options_class(own: tuple[str, ...]) -> Any:
    """Return options that read all but ``own`` from Stripe's globals, which the program may set later."""
    base = sys.modules["stripe._requestor_options"]._GlobalRequestorOptions
    return type("ReplayedOptions", (base,), dict.fromkeys(own))


def _parse(cls: Any, given: Any) -> Any:
    if not isinstance(given, dict):
        raise TypeError('give the object as Stripe shows it, such as {"id": "…", "status": "…"}')
    return cls.construct_from(given, None)


OBJECT = Form(_encode, _decode, lambda value: [dict(_fields(value)), value.stripe_account], parse=_parse)


def find_class(name: str) -> Any:
    """Return Stripe's class by its public path. New releases load a class's module only on first use."""
    module, _, qualified = name.partition(":")
    found: Any = sys.modules["stripe"]
    for part in (*module.split(".")[1:], *qualified.split(".")):
        home = (
            getattr(found, "__module__", None) if isinstance(found, type) else getattr(found, "__name__", "")
        )
        if str(home).partition(".")[0] != "stripe":  # Another module's attribute may import anything.
            found = None
        elif not part.startswith("_"):
            found = getattr(found, part, None)
    # Releases add and drop the classes of nested fields, which have no behaviour.
    return sys.modules["stripe"].StripeObject if found is None and "." in qualified else found
