"""Rate limits and pauses: all workers together keep to what a ``Destination`` can take.

``slots`` makes an effect call wait for its slot, and ``outages`` notices that a destination is down.
``own_pause`` decides which calls wait for an effect's own pause. ``store/rules/rate_limits.py`` counts
requests and assigns slots, and ``worker/limits.py`` lists, pauses and maintains the stored limits.
"""
