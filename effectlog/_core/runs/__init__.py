"""What a caller or an operator does with a run: create, await, read, resolve, cancel or restart it.

``Enqueuer`` and ``Within`` create runs, and ``RunService`` reads and changes stored runs. ``Run`` is the
handle for one run. ``situations`` reads what decides a run's next step; ``resolve`` records a decision.
"""
