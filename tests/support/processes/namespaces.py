"""Runs a module in a sandbox: its own Linux network, mount and PID namespaces.

When the sandbox's first process exits, even through SIGKILL, the kernel kills all other processes
and removes the mounts and network devices. So a test leaves nothing behind, and concurrent tests
cannot interfere with each other.
"""

import os
import shutil
import subprocess
import sys
from typing import Any

from tests.support.host.privileges import privileges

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
    """Return why this machine cannot create a sandbox, or an empty string if it can."""
    if os.geteuid() != 0:
        return "the sandbox needs root: namespaces, mounts and iptables"
    missing_tools = [tool for tool in _TOOLS if shutil.which(tool) is None]
    if missing_tools:
        return f"the sandbox needs {', '.join(missing_tools)} (from iproute2, iptables, util-linux)"
    return (
        "" if _can_create_sandbox() else "the sandbox needs namespaces, which this container denies"
    )


def _can_create_sandbox() -> bool:
    """Try both a bridge and a firewall rule, because a container may allow only one of them."""
    script = "ip link add chaos0 type bridge && iptables -w -A INPUT -s 10.77.0.9 -j DROP"
    # The test process has dropped root's capabilities. `privileges` restores them for the block.
    with privileges():
        return subprocess.run([*_UNSHARE, "sh", "-c", script], capture_output=True).returncode == 0


def run_in_sandbox(module: str, *args: str, **run_options: Any) -> subprocess.CompletedProcess[Any]:
    """Run `python -m module` in a new sandbox. `run_options` are passed to `subprocess.run`.

    The module runs with root's capabilities, and must drop them for the nodes that it starts.
    """
    with privileges():
        return subprocess.run(
            [*_UNSHARE, sys.executable, "-m", module, *args], check=False, **run_options
        )
