"""Reads the signatures of users' functions."""

from __future__ import annotations

import inspect
from annotationlib import Format
from collections.abc import Callable
from typing import Any


def read_signature(function: Callable[..., Any]) -> inspect.Signature:
    """Like ``inspect.signature``, but a name that an annotation can't find yet becomes a ``ForwardRef``.

    An annotation may name a class that is defined further down, or imported only for type checking.
    """
    return inspect.signature(function, annotation_format=Format.FORWARDREF)
