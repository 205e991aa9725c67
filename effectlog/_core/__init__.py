"""Declares tasks and effects, and executes runs. Start with ``effects/call.py``."""
