"""Clusters of three members that accept an API server's client certificate."""

from pathlib import Path

from benchmarks.clients.etcd import EtcdStore
from benchmarks.clients.port import PortStore
from tests.support.etcd.ports import CertFiles


class Etcd(EtcdStore):
    """etcd, with progress notifications at the interval that kubeadm sets and that dkv uses."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, options=["--experimental-watch-progress-notify-interval=5s"])
        self.ca = directory / "cert"
        self.client_files = CertFiles(self.ca, directory / "key")


STORES = {"dkv": PortStore, "etcd": Etcd}
