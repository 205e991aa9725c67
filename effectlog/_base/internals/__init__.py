"""The one place that reads stack frames or the garbage collector, or hooks into forks and new threads.

Each function says which public API is missing, what happens if the internals change, and which test shows it.
Add one only where nothing else can prevent a duplicate.
"""
