"""Inject faults into the Docker Compose cluster while checking that it stays linearizable.

Each round pauses, kills, stops or disconnects a minority of the nodes through the Docker API. It
then reverts the fault and waits until the cluster is healthy. Faults are also reverted on Ctrl-C.

`dkvctl check linearizable` generates the load and checks the history, so this script needs only
Python and `dkvctl`.
"""

import http.client
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random
from typing import Any
from urllib.parse import quote

DOCKER_SOCKET = "/var/run/docker.sock"
FAULT_DURATION_RANGE_S = (1.0, 6.0)
PAUSE_RANGE_S = (1.0, 3.0)  # between two faults
RECOVERY_TIMEOUT_S = 60.0
EXTRA_LOAD_S = 20.0  # The load must outlast the last fault and the recovery from it.
START_TIME = time.monotonic()


class DockerEngine:
    """A minimal client of the Docker Engine API."""

    def request(self, method: str, path: str, body: Any = None) -> Any:
        """Send a request and return the decoded response. Exit if the request fails."""
        connection = http.client.HTTPConnection("docker", timeout=60)
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.connect(DOCKER_SOCKET)
        try:
            content = None if body is None else json.dumps(body)
            connection.request(method, path, content, {"Content-Type": "application/json"})
            response = connection.getresponse()
            payload = response.read()
        finally:
            connection.close()
        if response.status >= 400:
            raise SystemExit(f"Docker API request {method} {path} failed: {payload.decode()}")
        return json.loads(payload) if payload else None

    def find_nodes(self, project: str) -> dict[str, str]:
        """Return the container ids of a Compose project's nodes, by service name."""
        filters = quote(json.dumps({"label": [f"com.docker.compose.project={project}"]}))
        nodes = {}
        for container in self.request("GET", f"/containers/json?all=1&filters={filters}"):
            labels = container["Labels"]
            is_one_off = labels.get("com.docker.compose.oneoff", "False") == "True"
            has_data = any(mount["Destination"] == "/data" for mount in container["Mounts"])
            if has_data and not is_one_off:
                nodes[labels["com.docker.compose.service"]] = container["Id"]
        return nodes

    def list_networks(self, container: str) -> list[str]:
        """Return the names of the networks that a container is connected to."""
        details = self.request("GET", f"/containers/{container}/json")
        return list(details["NetworkSettings"]["Networks"])


class FaultInjector:
    """Injects faults into the nodes' containers, and remembers how to revert them."""

    def __init__(self, engine: DockerEngine, nodes: dict[str, str]) -> None:
        self._engine = engine
        self._nodes = nodes
        self._undo_actions: list[Callable[[], None]] = []

    def pause(self, node: str) -> None:
        """Freeze all processes of a node."""
        self._post(node, "pause")
        self._undo_actions.append(partial(self._post, node, "unpause"))

    def kill(self, node: str) -> None:
        """Kill a node with SIGKILL."""
        self._post(node, "kill")
        self._undo_actions.append(partial(self._post, node, "start"))

    def stop(self, node: str) -> None:
        """Stop a node gracefully."""
        self._post(node, "stop")
        self._undo_actions.append(partial(self._post, node, "start"))

    def disconnect(self, node: str) -> None:
        """Disconnect a node from all its networks."""
        container = self._nodes[node]
        for network in self._engine.list_networks(container):
            self._engine.request(
                "POST", f"/networks/{network}/disconnect", {"Container": container}
            )
            self._undo_actions.append(partial(self._connect, node, network))

    def revert(self) -> None:
        """Revert all active faults, newest first."""
        while self._undo_actions:
            self._undo_actions.pop()()

    def _connect(self, node: str, network: str) -> None:
        """Reconnect a node with its DNS alias, which its peers need to find it."""
        body = {"Container": self._nodes[node], "EndpointConfig": {"Aliases": [node]}}
        self._engine.request("POST", f"/networks/{network}/connect", body)

    def _post(self, node: str, action: str) -> None:
        self._engine.request("POST", f"/containers/{self._nodes[node]}/{action}")


FAULTS = {
    "paused": FaultInjector.pause,
    "killed": FaultInjector.kill,
    "stopped": FaultInjector.stop,
    "disconnected": FaultInjector.disconnect,
}


def log(message: str) -> None:
    """Print a message with the time since the script started."""
    print(f"{time.monotonic() - START_TIME:6.1f} s  {message}", flush=True)


def wait_until_healthy() -> float:
    """Wait until all members are up and caught up, and return the seconds that this took."""
    start = time.monotonic()
    while subprocess.run(["dkvctl", "health"], capture_output=True).returncode:
        if time.monotonic() - start > RECOVERY_TIMEOUT_S:
            raise SystemExit(
                f"FAILED: the cluster did not become healthy within {RECOVERY_TIMEOUT_S:.0f}s"
            )
        time.sleep(0.2)
    return time.monotonic() - start


def find_leader() -> str:
    """Return the leader's name, or "" if it is unknown."""
    result = subprocess.run(["dkvctl", "-o", "json", "leader", "show"], capture_output=True)
    return str(json.loads(result.stdout)["leader"]) if result.returncode == 0 else ""


def choose_victims(rng: Random, nodes: list[str]) -> list[str]:
    """Choose a random minority that includes the leader at least half of the time."""
    victims = rng.sample(nodes, rng.randint(1, (len(nodes) - 1) // 2))
    leader = find_leader()
    if leader and leader not in victims and rng.random() < 0.5:
        victims[0] = leader
    return victims


def inject_faults(rng: Random, nodes: dict[str, str], deadline: float) -> int:
    """Inject and revert faults until the monotonic `deadline`, and return their number."""
    injector = FaultInjector(DockerEngine(), nodes)
    count = 0
    try:
        while time.monotonic() < deadline:
            kind = rng.choice(list(FAULTS))
            victims = choose_victims(rng, sorted(nodes))
            for victim in victims:
                FAULTS[kind](injector, victim)
            count += 1
            seconds = rng.uniform(*FAULT_DURATION_RANGE_S)
            time.sleep(seconds)
            injector.revert()
            recovery_s = wait_until_healthy()
            log(
                f"{' and '.join(victims)} {kind} for {seconds:.1f}s; "
                f"the cluster recovered in {recovery_s:.1f}s"
            )
            time.sleep(rng.uniform(*PAUSE_RANGE_S))
    finally:
        injector.revert()
    return count


def main() -> int:
    """Run the load and the faults, and return the exit code of the linearizability check."""
    seconds = float(os.environ.get("DKV_CHAOS_SECONDS", "60"))
    seed = int(os.environ.get("DKV_CHAOS_SEED") or int.from_bytes(os.urandom(3)))
    nodes = DockerEngine().find_nodes(os.environ["COMPOSE_PROJECT_NAME"])
    if len(nodes) < 3:
        raise SystemExit(f"expected at least 3 nodes, found {len(nodes)}; start the cluster first")
    wait_until_healthy()
    log(f"injecting faults into {', '.join(sorted(nodes))} for {seconds:.0f}s (seed {seed})")
    history = Path(f"/tmp/history-{seed}.jsonl")
    check = (
        "check",
        "linearizable",
        "--seconds",
        str(seconds + EXTRA_LOAD_S),
        "--history",
        str(history),
    )
    load = subprocess.Popen(("dkvctl", "--timeout", "3s", *check, "--force"))
    try:
        count = inject_faults(Random(seed), nodes, time.monotonic() + seconds)
        log(f"injected {count} faults; waiting for the linearizability check to finish")
        code = load.wait()
    finally:
        load.kill()
    log("PASSED" if code == 0 else f"FAILED: the linearizability check exited with code {code}")
    return code


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    sys.exit(main())
