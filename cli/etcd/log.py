"""How the etcd port's process adds a line to its node's log.

The node reads the process's output, and gives each line its own format, level and rate limit
(actors/process/child.py). It logs any other output, such as a traceback, as a warning.
"""

import json
import sys
from contextlib import suppress


def say(severity: str, message: str) -> None:
    """Log `message`. `severity` is debug, info, warning or error."""
    with suppress(OSError):  # the node has ended
        sys.stderr.write(json.dumps([severity, message]) + "\n")
        sys.stderr.flush()
