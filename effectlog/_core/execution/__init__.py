"""Executes attempts under a lease, and takes over abandoned runs, for a plain call and for a worker."""
