"""Tracks one claimed execution of a run: its journal, lease, active effects and stop reason."""
