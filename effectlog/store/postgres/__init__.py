"""The PostgreSQL store, which uses asyncpg and requires the ``postgres`` extra.

``store.py`` implements ``Store`` from the parts below. The SQL is in ``statements.sql`` and ``migrations/``.

Opening:
    ``address.py``            resolves the URL for both drivers
    ``schema.py``             checks the server's settings, and migrates
    ``earlier_stores.py``     finds a store that version 0.1 created elsewhere
    ``database_identity.py``  compares the databases of two connections

Talking to the server:
    ``connection.py``         opens one asyncpg connection, and times it out
    ``pool.py``               lends such connections
    ``pipeline.py``           sends many statements at once over a blocking psycopg connection
    ``driver_errors.py``      classifies the drivers' errors, and words them for users
    ``server_clock.py``       estimates the server's time

Writing:
    ``batch.py``              locks, loads and writes a batch's rows, in either kind of transaction
    ``own_writes/``           commits the store's own transactions
    ``user_transactions/``    writes in the transactions of callers and effects
    ``standby.py``            detects a commit that may not have reached the standby

Other processes:
    ``liveness.py``           decides which owners are dead
    ``session.py``            keeps the connection that holds owners' locks and receives notifications
    ``host_processes.py``     detects the exit of a process on this host
    ``news.py``               announces what a commit has made due
    ``poller.py``             decides when a worker polls
"""

from effectlog.store.postgres.store import PostgresStore

__all__ = ["PostgresStore"]
