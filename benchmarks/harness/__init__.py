"""Workloads, load generation and result processing that all benchmarked systems share."""
