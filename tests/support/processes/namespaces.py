"""An enclosure for a run: its own namespaces of network, mounts and processes.

When the first process in it ends for whatever reason (a failure, Ctrl-C, kill -9), the kernel ends
all others and removes mounts and network. So nothing is left behind, and two runs never meet.
"""

import os
import shutil
import subprocess
import sys
from typing import Any

from tests.support.privileges import privileges

_TOOLS = ("unshare", "mount", "ip", "iptables", "setpriv")
_UNSHARE = (
    "unshare",
    "--net",
    "--mount",
    "--pid",
    "--fork",
    "--kill-child",
    "--mount-proc",
    "--propagation",
    "private",
)


def sandbox_skip_reason() -> str:
    """What is missing for an enclosure, in words; empty if nothing is."""
    if os.geteuid() != 0:
        return "real chaos needs root: namespaces, mounts and iptables"
    missing = [tool for tool in _TOOLS if shutil.which(tool) is None]
    if missing:
        return f"real chaos needs {', '.join(missing)} (packages iproute2, iptables, util-linux)"
    return "" if _can_enter() else "real chaos needs namespaces, which this container denies"


def _can_enter() -> bool:
    """Try it with a bridge and a firewall rule: a container may allow one and not the other."""
    script = "ip link add chaos0 type bridge && iptables -w -A INPUT -s 10.77.0.9 -j DROP"
    with privileges():
        return subprocess.run([*_UNSHARE, "sh", "-c", script], capture_output=True).returncode == 0


def run_in_sandbox(module: str, *words: str, **how: Any) -> subprocess.CompletedProcess[Any]:
    """Run a module of this project in an enclosure. `how` goes to `subprocess.run`.

    The module has root's capabilities. It must start its nodes without them.
    """
    with privileges():
        return subprocess.run([*_UNSHARE, sys.executable, "-m", module, *words], check=False, **how)
