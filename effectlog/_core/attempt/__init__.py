"""What one attempt remembers: its journal, its lease, its active calls, and why it stops.

The parts keep that state and guard it between threads. The rules that read it stand in ``effects/`` and
``execution/``.
"""
