"""Reads what the error of a client library proves. ``effectlog.clients.failures`` is its public face."""
