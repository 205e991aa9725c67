"""What one effect call or wait does, including an effect's own ``retry=``.

Start with ``Call``: replay, doubt, *started* record, request, outcome.
"""
