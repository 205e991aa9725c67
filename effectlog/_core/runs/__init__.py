"""What a caller or a person asks of a run: to create, await, read, resolve, cancel or retry it.

``Enqueuer`` and ``Within`` create runs, and ``RunService`` reads and changes stored runs. ``Run`` is the
handle for one run. ``situations`` reads what decides a run's next step; ``resolve`` records a decision.
"""
