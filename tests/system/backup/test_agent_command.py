"""`dkvctl backup run` as a process: --once, metrics and signals."""

import subprocess
import sys
from pathlib import Path
from urllib.request import urlopen

from dkv_services.backup.catalog import find_timelines
from dkv_services.backup.stores import open_store
from tests.support.processes.cluster import Cluster
from tests.support.processes.ports import free_ports
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until


def scrape(address: str) -> str:
    try:
        with urlopen(f"http://{address}/metrics", timeout=WAIT_TIMEOUT_S) as response:
            return str(response.read(), "utf-8")
    except OSError:
        return ""


def test_agent_resumes_serves_metrics_and_ships_on_sigterm(node: Cluster, tmp_path: Path) -> None:
    url = str(tmp_path / "repository")
    address = f"127.0.0.1:{free_ports(1)[0]}"
    command = [
        str(Path(sys.executable).with_name("dkvctl")),
        f"--endpoint={node.endpoints()[0]}",
        *(f"--{name}={path}" for name, path in node.client_options().items()),
        *("backup", "run", url),
    ]
    with node.client() as kv:
        first = kv.put("a", "1").mod_revision
        subprocess.run([*command, "--once", "--create"], check=True)
        expected = f"dkv_backup_revision {kv.put('a', '2').mod_revision}.0"
        with subprocess.Popen([*command, "--interval=1h", f"--metrics-address={address}"]) as agent:
            try:
                wait_until(lambda: expected in scrape(address), "the agent catches up")
                last = kv.put("a", "3").mod_revision
            finally:
                agent.terminate()
    assert agent.returncode == 0
    [timeline] = find_timelines(open_store(url).list())
    assert [(span.first_revision, span.last_revision) for span in timeline.ranges] == [
        (first, last)
    ]
