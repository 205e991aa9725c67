"""Validates the SQLite file, protects it against data loss and watches it for changes."""
