"""The guarantees of watches, leases, locks and queues, tested by killing and pausing processes.

`make ci` runs small versions. To run the tests at full size and print their statistics:

    .venv/bin/pytest --suite nightly tests/system/guarantees -s
"""
