"""Claims runs, executes their attempts, renews leases and takes over abandoned runs."""

from effectlog.worker.worker import Worker  # The first build had the class here.

__all__ = ["Worker"]
