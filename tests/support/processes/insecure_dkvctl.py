"""Runs dkvctl as a subprocess against a cluster that has security disabled."""

import subprocess
import sys

from tests.support.processes.cluster import Cluster


def run_dkvctl(cluster: Cluster, *args: str) -> None:
    """Run a command against the first node. Raise CalledProcessError if it fails."""
    flags = (f"--endpoint={cluster.endpoints()[0]}", "--insecure")
    command = [sys.executable, "-m", "dkv_cli.ctl.main", *flags, *args]
    subprocess.run(command, capture_output=True, text=True, check=True)
