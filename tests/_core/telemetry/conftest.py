"""Each test has providers of its own."""

from support.telemetry_fixtures import seen, store

__all__ = ["seen", "store"]
