"""The processor time of every feature, small and large, beside DBOS: ``python -m benchmarks.census``."""
