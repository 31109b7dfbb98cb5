"""The guarantees of watches, leases and locks, tested by killing and pausing real processes.

`make ci` runs small versions. To run the tests at full size and print their statistics:

    .venv/bin/pytest --suite nightly tests/system/guarantees -s
"""
