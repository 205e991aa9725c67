"""``task.once(key, …)`` inside an attempt: one run for all callers, executed by whoever comes first.

``call`` creates or finds the run and waits for it, ``inline_child`` executes it in the caller's slot, and
``marks`` is what the caller's journal keeps. Outside attempts, ``once`` is ``log.run``.
"""
