"""Handles the PostgreSQL transactions of the store, of its callers and of effects."""
