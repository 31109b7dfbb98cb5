"""Programs that repeatedly exit without closing their client do not exhaust the session limit."""

import subprocess
import sys
import time
from pathlib import Path

import pytest

from dkv.limits import SESSION_IDLE_MS
from tests.support.processes.cluster import Cluster

_SCRIPT = """
import sys
from dkv.client import Client

Client(sys.argv[1], insecure=True).put("k", "v")
"""


@pytest.mark.nightly  # The test takes ten seconds.
def test_idle_sessions_are_evicted_for_new_ones(tmp_path: Path) -> None:
    # A client opens a session to deduplicate its writes. This is the limit per principal.
    options = ("--sessions-per-name-max", "8")
    with Cluster(tmp_path, size=1, secure=False, options=options) as cluster:
        cluster.start()
        cluster.wait_serving()
        for _ in range(20):
            subprocess.run([sys.executable, "-c", _SCRIPT, *cluster.endpoints()], check=True)
            # By the time the limit of 8 is reached, the oldest session must count as idle.
            time.sleep(SESSION_IDLE_MS / 8 / 1_000)
        with cluster.client() as kv:
            item = kv.get("k")
            assert item is not None
            assert item.version == 20
