"""Child runs: a task can await other runs without occupying a worker.

``wait`` parks the awaiting run and detects deadlocks, and ``tree`` finds and cancels a run's descendants.
``store/rules/children.py`` resumes the run. ``line`` keeps runs in order by the same kind of wait.
"""
