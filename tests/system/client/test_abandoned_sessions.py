"""Programs that end again and again without closing their client."""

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


@pytest.mark.long  # it takes ten seconds
def test_abandoned_sessions_make_room_for_new_ones(tmp_path: Path) -> None:
    options = ("--sessions-per-name-max", "8")
    with Cluster(tmp_path, size=1, secure=False, options=options) as cluster:
        cluster.start()
        cluster.wait_serving()
        for _ in range(20):
            subprocess.run([sys.executable, "-c", _SCRIPT, *cluster.endpoints()], check=True)
            time.sleep(SESSION_IDLE_MS / 8 / 1_000)  # so the oldest one is idle, on any machine
        with cluster.client() as kv:
            item = kv.get("k")
            assert item is not None
            assert item.version == 20
