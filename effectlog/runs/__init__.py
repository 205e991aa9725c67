"""Create, await, read and manage runs.

``Enqueuer``, ``Emitter`` and ``Within`` create runs. ``Run`` is the handle for one run. ``EffectLog``
validates a caller's arguments, and ``RunService`` carries out the operation.
"""
