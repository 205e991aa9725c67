"""Implements ``@effect`` and ``@durable_task``, which validate and register declarations."""
