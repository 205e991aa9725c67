"""Stores and fingerprints the rows of Django and SQLAlchemy."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from effectlog.codec.classes import Form


def django_form(cls: type) -> Form | None:
    """Return the form of a Django model, or None for any other class."""


def sqlalchemy_form(cls: type) -> Form | None:
    """Return the form of a class that SQLAlchemy maps, or None for any other class."""
