"""Rotates the CA and every key of a cluster under load, as docs/certificates.md describes.

Every node and client has a directory of its own, to which the files are copied after each step.
The native clients are the conformance drivers: Python's, and those of the bindings that
test_bindings.py or `make bindings` has built.
"""

import itertools
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

from bindings.conformance.driver import DriverProcess
from dkv_services.etcd.errors import EtcdError
from tests.support.etcd.clients import GrpcClient
from tests.support.etcd.ports import CertFiles
from tests.support.processes.attackers import (
    Dealer,
    ProtocolClient,
    curve_options,
    read_certificate_file,
    read_key_pair,
    reply_code,
)
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until

TEST_TIMEOUT_S = 600

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(TEST_TIMEOUT_S)]

ROOT = Path(__file__).parents[3]


def find_drivers() -> dict[str, list[str]]:
    drivers = {"python": [sys.executable, "-m", "tests.system.conformance.library"]}
    for name, directory in (
        ("cpp", "build/cpp"),
        ("rust", "bindings/rust/target/release/examples"),
    ):
        if (path := ROOT / directory / "dkv-driver").exists():
            drivers[name] = [str(path)]
    probe = ["ruby", "-rffi-rzmq", "-rmsgpack", "-e", ""]
    if shutil.which("ruby") and not subprocess.run(probe, check=False).returncode:
        drivers["ruby"] = ["ruby", str(ROOT / "bindings/ruby/programs/driver.rb")]
    if missing := sorted({"cpp", "ruby", "rust"} - drivers.keys()):
        pytest.skip(f"needs the drivers for {', '.join(missing)}; run `make bindings`")
    return drivers


class NativeApplication:
    """Writes under a lock. Any failed call is an error."""

    def __init__(self, name: str, command: list[str], bundle: Path) -> None:
        self._name = name
        self._numbers = itertools.count()
        # Neither a call nor the lock's lease can expire merely because the machine is slow.
        timeout_ms = TEST_TIMEOUT_S * 1_000
        environment = {"DKV_BUNDLE": str(bundle), "DKV_TIMEOUT_MS": str(timeout_ms)}
        self.driver = DriverProcess(command, environment)
        wait_until(self.driver.read_lines, f"{name} is ready")
        key = f"locks/{name}".encode().hex()
        assert self._call("lock", key=key, ttl_ms=timeout_ms, wait_ms=timeout_ms)["token"]

    def _call(self, op: str, **fields: Any) -> Any:
        self.driver.send({"n": next(self._numbers), "op": op, **fields})
        [response] = wait_until(self.driver.read_lines, f"{self._name} responds")
        assert "ok" in response, (self._name, response)
        return response["ok"]

    def write(self, key: bytes) -> bool:
        assert self._call("txn", key=key.hex(), value="", guard=True)["succeeded"], self._name
        assert self._call("held")["held"], self._name
        return True


class EtcdApplication:
    """Writes to n1's etcd port. It reads its certificates only when it starts."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._lock = threading.Lock()
        self._client = self._connect()

    def _connect(self) -> GrpcClient:
        return self._cluster.etcd.tls_grpc(self._cluster.etcd.pair("etcd"))

    def restart(self) -> None:
        with self._lock:
            self.close()
            self._client = self._connect()

    def close(self) -> None:
        self._client.channel.close()

    def write(self, key: bytes) -> bool:
        # The port restarts when its node gets a new server key.
        with self._lock, suppress(EtcdError):
            self._client("KV.Put", key=key)
            return True
        return False


class Load:
    """Calls each writer in a loop, and records the keys whose write was acknowledged."""

    def __init__(self, writers: dict[str, Callable[[bytes], bool]]) -> None:
        self.keys: dict[str, list[bytes]] = {name: [] for name in writers}
        self._stopped = threading.Event()
        self._pool = ThreadPoolExecutor(len(writers))
        self._futures = [self._pool.submit(self._run, *item) for item in writers.items()]

    def _run(self, name: str, write: Callable[[bytes], bool]) -> None:
        numbers = itertools.count()
        while not self._stopped.wait(0.02):
            key = f"data/{name}/{next(numbers)}".encode()
            if write(key):
                self.keys[name].append(key)

    def wait_for_progress(self) -> None:
        targets = {name: len(keys) + 3 for name, keys in self.keys.items()}

        def has_progressed() -> bool:
            for future in self._futures:
                if future.done():
                    future.result()
            return all(len(self.keys[name]) >= target for name, target in targets.items())

        wait_until(has_progressed, "every client has written")

    def stop(self) -> None:
        self._stopped.set()
        self._pool.shutdown()
        for future in self._futures:
            future.result()


class Deployment:
    """A cluster and its applications. `cluster.certs` is the CA directory."""

    def __init__(self, cluster: Cluster, stack: ExitStack) -> None:
        self.cluster = cluster
        self._drivers = find_drivers()
        self._dir = f"--dir {cluster.certs}"
        self.start_nodes(*cluster.names)
        cluster.ctl("access grant etcd --write data/")
        cluster.ctl("access grant idle --write data/")
        cluster.etcd.certify("etcd")
        cluster.etcd.certify("idle")
        self._etcd = EtcdApplication(cluster)
        stack.callback(self._etcd.close)
        for name in self._drivers:
            cluster.ctl(f"certs client {name} --role writer {self._dir}")
        self.update_clients()
        writers: dict[str, Callable[[bytes], bool]] = {"etcd": self._etcd.write}
        for name, command in self._drivers.items():
            application = NativeApplication(name, command, cluster.directory / f"{name}.dkvkey")
            stack.callback(application.driver.kill)
            writers[name] = application.write
        self.load = Load(writers)
        stack.callback(self.load.stop)
        self.load.wait_for_progress()

    def start_nodes(self, *names: str) -> None:
        for name in names:
            self.cluster.start(name, certs=str(self._copy_to_node(name)), etcd_client_ca=None)
        self.cluster.wait_serving(*names)

    def _copy_to_node(self, name: str) -> Path:
        directory = self.cluster.directory / f"{name}-certs"
        directory.mkdir(exist_ok=True)
        files = ["trust", "server.cert", "server.key", "etcd-ca.crt"]
        files += [f"{name}.{suffix}" for suffix in ("key", "etcd.crt", "etcd.key")]
        files += [f"{member}.cert" for member in self.cluster.names]
        for file in files:
            Path(shutil.copy(self.cluster.certs / file, directory / "new")).replace(
                directory / file
            )
        return directory

    def update_nodes(self, groups: Sequence[Sequence[str]]) -> None:
        """Copy the files to one group of nodes after the other, with writes in between."""

        def count_reloads(name: str) -> int:
            return len(self.cluster.log_messages(name, "reload", "info"))

        for group in groups:
            before = {name: count_reloads(name) for name in group}
            for name in group:
                self._copy_to_node(name)
            for name, count in before.items():
                wait_until(lambda n=name, c=count: count_reloads(n) > c, f"{name} reloads")
            self.load.wait_for_progress()

    def update_clients(self) -> None:
        endpoints = ",".join(self.cluster.endpoints())
        for name in self._drivers:
            bundle = self.cluster.directory / f"{name}.dkvkey"
            self.cluster.ctl(
                f"certs client {name} {self._dir} --endpoint {endpoints} --bundle {bundle}"
            )
        self._etcd.restart()

    def rotate(self, arguments: str) -> None:
        """Take a step as soon as `dkvctl` finds the cluster ready for it."""

        def is_taken() -> bool:
            self.load.wait_for_progress()
            try:
                self.cluster.ctl(f"--timeout 3s certs rotate {arguments} {self._dir}")
            except AssertionError as refusal:
                print(refusal)
                return False
            return True

        wait_until(is_taken, f"rotate {arguments}", interval_s=1)


@pytest.fixture
def deployment(tmp_path: Path) -> Iterator[Deployment]:
    with Cluster(tmp_path, etcd="https", certificate_days=365) as cluster, ExitStack() as stack:
        yield Deployment(cluster, stack)


@pytest.mark.parametrize("is_n3_down", [False, True], ids=["all_at_once", "staggered_without_n3"])
def test_rotation_under_load(deployment: Deployment, tmp_path: Path, is_n3_down: bool) -> None:
    cluster = deployment.cluster
    with cluster.client() as kv:
        cluster_id = kv.members().cluster_id
    old_files = shutil.copytree(cluster.certs, tmp_path / "old")
    old_x509 = CertFiles(old_files / "idle.etcd.crt", old_files / "idle.etcd.key")
    names = [path.stem for path in old_files.glob("*.cert")]
    old_pairs = {name: read_key_pair(cluster, name) for name in names}
    old_certificates = {name: read_certificate_file(cluster, name) for name in names}
    groups = [["n1"], ["n2"]] if is_n3_down else [cluster.names]
    skip = "--skip n3" if is_n3_down else ""
    if is_n3_down:
        cluster.stop("n3")

    deployment.rotate("start")
    deployment.update_nodes(groups)
    deployment.rotate(f"clients {skip}")
    deployment.update_clients()
    deployment.rotate(f"nodes {skip}")
    deployment.update_nodes(groups)
    deployment.rotate(f"finish {skip}")

    # Connections with old certificates work until the nodes have the last trust file.
    with (
        ProtocolClient(cluster, "n1", pair=old_pairs["admin"]) as native,
        cluster.etcd.tls_grpc(old_x509) as etcd,
        etcd.stream("Watch.Watch", create_request={"key": b"data/idle"}) as watch,
    ):
        assert reply_code(native.authenticate(old_certificates["admin"])) == "ok"
        assert next(watch)["created"]
        deployment.update_nodes(groups)
        deployment.update_clients()
        native.wait_for_disconnect()
        with pytest.raises(EtcdError) as closed:
            next(watch)
        assert "Deadline" not in str(closed.value)
        with pytest.raises(EtcdError):
            etcd("KV.Put", key=b"data/idle")

    for node, (name, pair) in itertools.product(cluster.processes, old_pairs.items()):
        assert read_key_pair(cluster, name) != pair
        with ProtocolClient(cluster, node, pair=pair) as native:
            assert reply_code(native.authenticate(old_certificates[name])) == "certificate_refused"
    for name in cluster.names:
        options = curve_options(old_pairs[name], read_key_pair(cluster, "n1").public)
        with Dealer(cluster.nodes["n1"].peer_port, options) as peer:
            assert not peer.handshake_succeeds()

    if is_n3_down:
        deployment.start_nodes("n3")
        cluster.stop("n2")  # From now on, writes need n3.
    deployment.load.wait_for_progress()
    deployment.load.stop()
    print({name: len(keys) for name, keys in deployment.load.keys.items()})
    with cluster.client("n3") as kv:
        assert kv.members().cluster_id == cluster_id
        versions = {item.key: item.version for item in kv.list("data/")}
    for keys in deployment.load.keys.values():
        assert [key for key in keys if versions.get(key) != 1] == []
