"""What a fleet costs its PostgreSQL server, beside DBOS and Absurd.

``systems`` runs in the measured processes, ``rig`` starts them and counts, and ``rows`` has the measurements.
"""
