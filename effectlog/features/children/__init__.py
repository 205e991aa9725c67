"""Child runs: a task can await other runs without occupying a worker.

``wait`` parks the awaiting run and detects deadlocks, ``rules`` resumes the run, and ``tree`` finds and
cancels a run's descendants.
"""
