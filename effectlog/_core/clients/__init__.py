"""Reads the errors and checks the requests of client libraries. ``effectlog.clients`` is its public face."""
