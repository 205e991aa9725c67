"""Inspects, names and wraps decorated functions."""
