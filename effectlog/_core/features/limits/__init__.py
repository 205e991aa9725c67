"""Rate limits: all workers together keep to the ``rate=`` of a ``Destination``.

``slots`` makes an effect call wait for its slot, and ``upkeep`` lists and maintains the stored rate limits.
``store/rules/rate_limits.py`` counts requests and assigns slots.
"""
