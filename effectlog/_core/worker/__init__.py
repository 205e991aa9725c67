"""Claims runs, executes their attempts, renews leases and takes over abandoned runs."""
