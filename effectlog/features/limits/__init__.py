"""Rate limits: all workers together keep to the ``rate=`` of a ``Destination``.

``rules`` counts requests and assigns slots, ``slots`` makes an effect call wait for its slot, and ``upkeep``
lists and maintains the stored rate limits.
"""
