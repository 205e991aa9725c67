"""Schedules: a task with ``every=`` gets one run for each tick.

``declared`` checks the options, and ``ticker`` submits ticks and lists, pauses and resumes schedules.
``store/rules/schedules.py`` computes ticks and lets exactly one worker take each.
"""
