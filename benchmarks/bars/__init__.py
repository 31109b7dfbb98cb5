"""Measurements of parts, started by hand: `python -m benchmarks.bars.NAME`. They print
figures, and do not judge them."""
