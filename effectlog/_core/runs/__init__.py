"""Create, await, read and manage runs.

``Enqueuer`` and ``Within`` create runs, and ``RunService`` reads and changes stored runs. ``Run`` is the
handle for one run. ``run._why_held`` explains a held run; ``resolve`` records a decision.
"""
