"""The first code of a node's child process: `python -m dkv.host.child_start MODULE`.

It prepares the process, and then runs MODULE as its program. The node cannot do this between `fork`
and `exec`, where a process with threads must not run Python.
"""

import ctypes
import runpy
import signal
import sys
from contextlib import suppress
from pathlib import Path

# The child writes this byte to its output at this interval, to show that it does not hang.
HEARTBEAT = b"\x06"
HEARTBEAT_S = 1.0

_PR_SET_PDEATHSIG = 1


def main(module: str) -> None:
    # A child that hangs would outlive a killed node, and keep its port. If the node has died before
    # this line, the child finds the end of its standard input.
    with suppress(OSError, AttributeError):
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    with suppress(OSError):  # when memory runs out, Linux shall kill the child and not the node
        Path("/proc/self/oom_score_adj").write_text("1000")
    signal.pthread_sigmask(signal.SIG_SETMASK, ())  # the node's threads block its signals
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main(sys.argv.pop())
