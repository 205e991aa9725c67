"""Integrate effects with common client libraries.

Import each helper explicitly. ``failures`` has exception groups for ``not_applied=`` and ``final=``.
``httpx``, ``httpx2``, ``requests``, ``stripe`` and ``smtp`` make a client send the effect's operation id.
"""
