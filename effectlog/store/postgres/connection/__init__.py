"""Manages PostgreSQL connection pools, the liveness session, server time and driver errors."""
