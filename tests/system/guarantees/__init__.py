"""The promises of watches, leases and locks, with real processes that are killed and stopped.

The tests are small in `make test-system`. This runs them at full size, and shows their figures:

    DKV_LONG=1 .venv/bin/python -m pytest tests/system/guarantees -s
"""
