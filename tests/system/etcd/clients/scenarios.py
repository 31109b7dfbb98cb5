"""The troubles that a client's watches and leases must survive.

As a program, this runs `isolate_member` in a sandbox. Its arguments are a directory, and the
client's command.
"""

import os
import re
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

from dkv_services.etcd.auth.passwords import hash_password
from dkv_services.etcd.limits import ETCD_TOKEN_TTL_S
from dkv_services.etcd.transport.grpc_server import _REJECTED_WATCH_S
from tests.support.host.privileges import WITHOUT_CAPABILITIES
from tests.support.processes.cluster import Cluster
from tests.support.processes.network import Network
from tests.system.etcd.clients.program import Program, run_program

_USER = "app"
_PASSWORD = "sesame"
_OUTAGE_S = 10
# As `sitecustomize`, this adds the seconds in a file to the clock of the etcd ports.
_SHIFTED_CLOCK = """
import pathlib, sys, time
if "dkv_services.etcd.main" in sys.orig_argv:
    real_time = time.time
    time.time = lambda: real_time() + int(pathlib.Path(__file__).with_name("shift").read_text())
"""


class Deployment:
    """Three members whose etcd ports require a password. Use `with` on `cluster`, and `start`.

    Attributes:
        values: What `put` has written.
    """

    def __init__(self, directory: Path, client_command: Sequence[str]) -> None:
        self._client_command = client_command
        self._clock = directory / "clock"
        self._clock.mkdir()
        (self._clock / "sitecustomize.py").write_text(_SHIFTED_CLOCK)
        (self._clock / "shift").write_text("0")
        path = os.pathsep.join(filter(None, (str(self._clock), os.environ.get("PYTHONPATH"))))
        self.cluster = Cluster(
            directory, etcd="http", options=["--etcd-open"], wrapper=["env", f"PYTHONPATH={path}"]
        )
        self.values: list[str] = []

    def start(self) -> None:
        with self.cluster.serve().client() as kv:
            kv.access.user_add(_USER, hash_password(_PASSWORD))
            kv.access.grant(_USER, write="app/")
        with self.cluster.etcd.grpc() as etcd:
            etcd("Auth.UserAdd", name="root")
            etcd("Auth.UserGrantRole", user="root", role="root")
            etcd("Auth.AuthEnable")

    def client(self, *names: str) -> AbstractContextManager[Program]:
        """Run the client with the endpoints of these members."""
        endpoints = ",".join(f"http://{self.cluster.etcd.address(name)}" for name in names)
        return run_program([*self._client_command, endpoints, _USER, _PASSWORD])

    def put(self, member: str = "n2") -> str:
        """Write a new value to the watched key, and return the line that reports it."""
        self.values.append(str(len(self.values)))
        with self.cluster.client(member) as kv:
            kv.put("app/watched", self.values[-1])
        return f"event {self.values[-1]}"

    def expire_tokens(self) -> None:
        (self._clock / "next").write_text(str(2 * ETCD_TOKEN_TTL_S))
        (self._clock / "next").replace(self._clock / "shift")

    def interrupt_quorum(self) -> None:
        """Leave n1 alone for a while."""
        self.cluster.kill("n2")
        self.cluster.kill("n3")
        time.sleep(_OUTAGE_S)
        self.cluster.serve("n2", "n3")

    def count_watch_streams(self, member: str) -> float:
        with self.cluster.etcd.json(member) as client:
            _status, text = client("/metrics", method="GET")
        pattern = r'(?m)^grpc_server_started_total\{.*"etcdserverpb.Watch".*\} (\S+)'
        return sum(map(float, re.findall(pattern, text)))

    def assert_each_event_arrives_once(self, client: Program, member: str = "n2") -> None:
        """Check all events so far, and later ones that are written through `member`."""
        client.wait_for(self.put(member))
        # If a rejected stream ends too late, jetcd then opens its watch a second time.
        time.sleep(_REJECTED_WATCH_S + 1)
        for _ in range(2):
            client.wait_for(self.put(member))
        assert client.lines == ["ready", *(f"event {value}" for value in self.values)]

    @contextmanager
    def watching(self, *names: str) -> Iterator[Program]:
        """Like `client`, but with a watch that has delivered an event."""
        with self.client(*names) as client:
            client.send("watch")
            client.wait_for(self.put())
            yield client


def lose_quorum(deployment: Deployment) -> None:
    with deployment.watching("n1") as client:
        deployment.interrupt_quorum()
        deployment.assert_each_event_arrives_once(client)


def restart_with_expired_token(deployment: Deployment) -> None:
    with deployment.watching("n1") as client:
        deployment.expire_tokens()
        deployment.cluster.kill("n1")
        deployment.put()
        deployment.cluster.serve("n1")
        deployment.assert_each_event_arrives_once(client)


def watch_with_expired_token(deployment: Deployment) -> None:
    with deployment.client("n1") as client:
        deployment.expire_tokens()
        client.send("watch")
        deployment.assert_each_event_arrives_once(client)


def set_password_again(deployment: Deployment) -> None:
    with deployment.watching("n1") as client:
        with deployment.cluster.client() as kv:
            kv.access.set_password(_USER, hash_password(_PASSWORD))
        deployment.assert_each_event_arrives_once(client)


WATCH_SCENARIOS: list[Callable[[Deployment], None]] = [
    lose_quorum,
    restart_with_expired_token,
    watch_with_expired_token,
    set_password_again,
]


def isolate_member(directory: Path, client_command: Sequence[str]) -> None:
    """The member that serves the watch loses its peers, but its clients can still reach it."""
    deployment = Deployment(directory, client_command)
    cluster = deployment.cluster
    network = Network(cluster.names)
    for name, node in cluster.nodes.items():
        node.host = network.addresses[name]
        node.wrapper = [*network.launcher(name), *WITHOUT_CAPABILITIES, *node.wrapper]
    with cluster:
        deployment.start()
        with deployment.watching(*cluster.names) as client:
            *others, isolated = sorted(cluster.names, key=deployment.count_watch_streams)
            assert deployment.count_watch_streams(isolated)
            for other in others:
                network.cut(isolated, other)
            deployment.assert_each_event_arrives_once(client, others[0])


if __name__ == "__main__":
    isolate_member(Path(sys.argv[1]), sys.argv[2:])
