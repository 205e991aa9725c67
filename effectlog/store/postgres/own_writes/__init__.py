"""Commits batches in the store's own transactions, which never wait for user code.

A batch is first tried once by ``commit_thread.py``, and goes to ``applier.py`` on the event loop if it needs
a retry or a wait. Both prefer the single statement of ``optimistic_commit.py``. ``durable_commit.py`` retries
a transaction, and finds out whether it committed if the response is lost.
"""
