"""What one attempt remembers: its journal, its lease, its active calls, and why it stops.

The parts keep that state, and coordinate the threads and asyncio tasks that share it. What is sent is decided
in ``effects/``, and the run's next state in ``execution/``.
"""
