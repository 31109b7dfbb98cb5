"""The bugs to inject into the reference client, which are named on its command line."""

import sys

_FAULTS = frozenset(sys.argv[1:])


def has_fault(fault: str) -> bool:
    return fault in _FAULTS
