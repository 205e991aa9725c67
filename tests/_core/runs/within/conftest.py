"""Each test has a store with a table of the application's own in the same database."""

from support.order_tables import effect_url, either_url, postgres, sqlite_path, store_url

__all__ = ["effect_url", "either_url", "postgres", "sqlite_path", "store_url"]
