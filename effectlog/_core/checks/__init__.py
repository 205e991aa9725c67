"""Checks that only observe, and warn. Without them, every run would go the same way.

A check writes no record, stops no attempt and raises nothing into a run. A warning about a decision stands
beside the code that decides. ``docs/reference/warnings.md`` explains every code.
"""
