"""Rate limits and pauses: all workers together keep to what a ``Destination`` can take.

``slots`` makes an effect call wait for its slot, ``outages`` notices that a destination is down, and
``upkeep`` lists, pauses and maintains the stored rate limits. ``store/rules/rate_limits.py`` counts requests
and assigns slots. ``own_pause`` decides which mails wait for the pause of Django's outbox.
"""
