"""The scheduler: finds and claims due runs, and starts and stops a worker. ``execution`` executes them."""
