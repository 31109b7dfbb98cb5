"""The guarantees of watches, leases and locks, tested by killing and pausing real processes.

`make test-system` runs small versions. To run the tests at full size and print their statistics:

    DKV_LONG=1 .venv/bin/python -m pytest tests/system/guarantees -s
"""
