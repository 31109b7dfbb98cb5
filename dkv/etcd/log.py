"""How the etcd port's process adds a line to its node's log.

The node reads the process's output, and gives each line its own format, level and rate limit
(actors/dkv_actors/process/child.py). It logs any other output, such as a traceback, as a warning.
"""

import json
import sys
import time
from contextlib import suppress

_rare = {"next_s": 0.0, "left_out": 0}


def say(severity: str, message: str) -> None:
    """Log `message`. `severity` is debug, info, warning or error."""
    with suppress(OSError):  # the node has ended
        sys.stderr.write(json.dumps([severity, message]) + "\n")
        sys.stderr.flush()


def warn_rarely(message: str) -> None:
    """Log a warning that clients can cause as often as they like: at most one in ten seconds."""
    if time.monotonic() < _rare["next_s"]:
        _rare["left_out"] += 1
        return
    more = f" (and {_rare['left_out']:.0f} more warnings)" if _rare["left_out"] else ""
    _rare.update(next_s=time.monotonic() + 10, left_out=0)
    say("warning", message + more)
