"""Runs the thread that owns the store, commits commands in batches and returns their outcomes."""
