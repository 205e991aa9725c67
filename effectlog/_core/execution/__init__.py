"""How an attempt begins and ends, and so whether and when its task is retried.

It holds the lease meanwhile, and takes over abandoned runs, for a plain call and for a worker.
"""
