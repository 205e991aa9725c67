"""Writes in transactions that user code writes in too: a caller's, or a transactional effect's.

``caller_transactions.py`` applies commands in either kind, and ``after_commit.py`` notifies other processes
once they are committed. ``effect_transactions.py`` begins and ends an effect's transaction. For a ``def``
effect, the connection comes from ``blocking_pool.py``.
"""
