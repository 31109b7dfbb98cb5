"""Entry point of a node's child process: `python -m dkv._host.child_start MODULE`.

This module sets up the process and then runs MODULE. The node cannot do the setup between `fork`
and `exec`, because a multithreaded process must not run Python code there.
"""

import runpy
import signal
import sys
from contextlib import suppress
from pathlib import Path

from dkv._host.parent_death import die_with_parent

# The child writes this byte to its output at this interval, to show that it is not hung.
HEARTBEAT = b"\x06"
HEARTBEAT_S = 1.0


def main(module: str) -> None:
    """Set up this process as a child of the node, then run `module` as `__main__`."""
    # Without a parent-death signal, a hung child would outlive a killed node and keep its port.
    # If the node died before this call, the child sees EOF on its standard input instead.
    die_with_parent()
    # Make the OOM killer prefer the child to the node.
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")
    # Unblock the signals, whose mask was inherited from the node.
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main(sys.argv.pop())
