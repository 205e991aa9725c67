"""Runs one effect call or wait. Start with ``Call``: replay, doubt, *started* record, request, outcome."""
