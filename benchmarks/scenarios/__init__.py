"""Measurements of parts, started by hand: `python -m benchmarks.scenarios.NAME`. They print
figures, and do not judge them."""
