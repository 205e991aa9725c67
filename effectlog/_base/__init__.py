"""The types and helpers that every other layer uses. They know no store, attempt or worker."""
