"""Enqueues in a transaction, and ends right after the commit: commit_and_leave.py URL kill|fork"""

import os
import signal
import sys

import psycopg
from support.orders import ship

from effectlog import EffectLog

if __name__ == "__main__":
    url, how = sys.argv[1:]
    with EffectLog(url) as log, psycopg.connect(url) as parents:
        if how == "fork":  # As gunicorn --preload does, and while the parent watches a transaction.
            log.sync.within(parents).enqueue(ship, "parent")
            if os.fork():
                os._exit(os.waitstatus_to_exitcode(os.wait()[1]))
            log.sync.open()
        connection = psycopg.connect(url)
        print(log.sync.within(connection).enqueue(ship, "a").id, flush=True)
        sys.stdin.readline()
        connection.commit()
        if how == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        log.sync.close()
        os._exit(0)
