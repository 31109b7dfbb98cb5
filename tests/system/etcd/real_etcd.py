"""Runs a real single-member etcd, to compare dkv's implementation of the etcd API with."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import grpc

from dkv_services.etcd.errors import EtcdError
from tests.support.etcd.clients import GrpcClient
from tests.support.etcd.programs import require_etcd
from tests.support.processes.ports import free_ports
from tests.support.waiting import WAIT_TIMEOUT_S


@contextmanager
def real_etcd(directory: Path, *options: str, second_url: str = "") -> Iterator[str]:
    """Yield the address of an etcd with an empty store. Skips the test without etcd 3.5 to 3.7.

    `second_url` is an additional client URL to listen on, for example one with TLS.
    """
    require_etcd("etcd")
    address, peer = (f"127.0.0.1:{port}" for port in free_ports(2))
    urls = ",".join(filter(None, [f"http://{address}", second_url]))
    command = [
        "etcd", "--name=e", f"--data-dir={directory}", "--log-level=error",
        f"--listen-client-urls={urls}", f"--advertise-client-urls=http://{address}",
        f"--listen-peer-urls=http://{peer}", f"--initial-advertise-peer-urls=http://{peer}",
        f"--initial-cluster=e=http://{peer}", *options,
    ]  # fmt: skip
    with subprocess.Popen(command) as process:
        try:
            with GrpcClient(address) as etcd:
                grpc.channel_ready_future(etcd.channel).result(WAIT_TIMEOUT_S)
                with suppress(EtcdError):  # A restored etcd may require a login.
                    etcd("KV.Range", key=b"health")
            yield address
        finally:
            process.kill()
