"""Helpers for tests and benchmarks that run dkv as real processes."""
