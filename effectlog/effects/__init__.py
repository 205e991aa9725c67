"""Runs one effect call or wait. Start with ``Call``: replay, doubt, *started* record, request, outcome."""

from effectlog.decorators.effect import effect  # The first build had the decorator here.

__all__ = ["effect"]
