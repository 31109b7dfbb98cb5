"""Clusters of three members that accept an API server's client certificate."""

from pathlib import Path

from benchmarks.clients.dkv import DkvStore
from benchmarks.clients.etcd import EtcdStore
from tests.support.etcd.ports import CertFiles

_USER = "kubernetes"


class Dkv(DkvStore):
    """dkv, set up as in docs/kubernetes-store.md."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, etcd="https")
        ports = self._cluster.etcd
        self.urls = [f"https://{ports.address(name)}" for name in self._cluster.names]
        self.ca = ports.ca
        self.client_files = ports.certify(_USER)

    def start(self, *nodes: str) -> None:
        self._cluster.serve(*nodes)
        self._cluster.ctl(f"access user add {_USER} --role admin")


class Etcd(EtcdStore):
    """etcd, with progress notifications at the interval that kubeadm sets and that dkv uses."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, options=["--experimental-watch-progress-notify-interval=5s"])
        self.urls = [f"https://{address}" for address in self._addresses.values()]
        self.ca = directory / "cert"
        self.client_files = CertFiles(self.ca, directory / "key")


STORES = {"dkv": Dkv, "etcd": Etcd}
