"""dkv through its etcd port, with mutual TLS and the same grpcio clients as etcd."""

from pathlib import Path
from typing import Any

import grpc

from benchmarks.clients.dkv import DkvStore
from benchmarks.clients.etcd import EtcdApi

_USER = "kubernetes"


class PortStore(EtcdApi, DkvStore):
    """dkv, set up as in docs/etcd-applications.md. Implements `interface.Store`."""

    def __init__(self, directory: Path, **options: Any) -> None:
        super().__init__(directory, etcd="https", **options)
        ports = self._cluster.etcd
        self._addresses = {name: ports.address(name) for name in self._cluster.names}
        self.ca = ports.ca
        self.client_files = ports.certify(_USER)
        files = (self.ca, self.client_files.key, self.client_files.cert)
        self._tls = grpc.ssl_channel_credentials(*map(Path.read_bytes, files))

    def start(self, *nodes: str) -> None:
        self._cluster.serve(*nodes)
        self._cluster.ctl(f"access user add {_USER} --role admin")

    def internal_ports(self) -> list[int]:
        return [node.client_port for node in self._cluster.nodes.values()]
