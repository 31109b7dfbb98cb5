"""Standalone measurements of single features: `python -m benchmarks.scenarios.NAME`."""
