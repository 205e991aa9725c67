"""Makes client libraries send the operation id as a key. ``effectlog.clients`` is its public face."""
