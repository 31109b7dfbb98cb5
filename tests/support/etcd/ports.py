"""The etcd ports of a test cluster: their options, certificates and clients."""

import ssl
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from tests.support.certificates.x509_authority import ExternalAuthority
from tests.support.etcd.clients import Endpoint, GrpcClient, JsonClient
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from tests.support.processes.cluster import Cluster


class CertFiles(NamedTuple):
    """The paths of an X.509 certificate and its private key."""

    cert: Path
    key: Path


class EtcdPorts:
    """What `Cluster.etcd` returns. Certificates exist only if the scheme is "https".

    Attributes:
        ca: The certificate of the CA that `dkvctl certs etcd` creates.
        other: An external CA, whose clients the ports also trust unless they are open.
    """

    def __init__(self, cluster: Cluster, scheme: str) -> None:
        self._cluster = cluster
        self._scheme = scheme
        self.ca = cluster.certs / "etcd-ca.crt"
        self._both_cas = cluster.directory / "both.crt"
        if scheme == "https":
            nodes = " ".join(f"--node={name}" for name in cluster.names)
            cluster.ctl(f"certs etcd --dir {cluster.certs} {nodes}")
            self.other = ExternalAuthority(cluster.directory, "other")
            self._both_cas.write_bytes(self.ca.read_bytes() + self.other.file.read_bytes())

    @property
    def _is_open(self) -> bool:
        return "--etcd-open" in self._cluster.options

    def flags(self, name: str) -> list[str]:
        """Return the options that configure a node's etcd port."""
        urls = ",".join(f"{n}={self._scheme}://{self.address(n)}" for n in self._cluster.names)
        flags = [f"--listen-etcd={self.address(name)}", f"--advertise-etcd={urls}"]
        if self._scheme == "http":
            return flags
        if self._is_open:
            # An open port does not look for its certificate in --certs.
            cert, key = self.pair(name)
            return [*flags, f"--etcd-cert={cert}", f"--etcd-key={key}"]
        return [*flags, f"--etcd-client-ca={self._both_cas}"]

    def address(self, name: str = "n1") -> str:
        node = self._cluster.nodes[name]
        return f"{node.host}:{node.etcd_port}"

    def endpoint(self, name: str = "n1") -> Endpoint:
        return Endpoint(self.address(name), self.ca if self._scheme == "https" else None)

    def pid(self, name: str = "n1") -> int:
        """Return the process id of a node's etcd port."""
        node = self._cluster.processes[name].pid
        children_files = Path(f"/proc/{node}/task").glob("*/children")
        (child,) = " ".join(path.read_text() for path in children_files).split()
        return int(child)

    def wait_healthy(self, *names: str, tls: ssl.SSLContext | None = None) -> None:
        """Wait until these nodes' ports are healthy. Pass `tls` if they have custom certificates.

        `wait_serving` is not enough: a port polls its node, so it learns of a leader later.
        """
        if tls is None and self._scheme == "https":
            tls = self.tls(None if self._is_open else CertFiles(*self.other.issue("probe")))
        for name in names or self._cluster.names:
            wait_until(
                partial(self._is_healthy, name, tls),
                f"the etcd port is healthy; see {self._cluster.log_path(name)}",
                timeout_s=self._cluster.wait_timeout_s,
            )

    def _is_healthy(self, name: str, tls: ssl.SSLContext | None) -> bool:
        try:
            with self.json(name, tls=tls) as client:
                return client("/health", method="GET")[0] == 200
        except OSError:
            return False

    def grpc(self, name: str = "n1", **options: Any) -> GrpcClient:
        return GrpcClient(self.address(name), **options)

    def json(self, name: str = "n1", **options: Any) -> JsonClient:
        return JsonClient(self.address(name), **options)

    def pair(self, name: str) -> CertFiles:
        """Return the certificate and key files of a node or user."""
        return CertFiles(
            self._cluster.certs / f"{name}.etcd.crt", self._cluster.certs / f"{name}.etcd.key"
        )

    def tls(self, pair: CertFiles | None = None) -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=self.ca)
        if pair:
            context.load_cert_chain(*pair)
        return context

    def tls_grpc(
        self, pair: CertFiles | None = None, node: str = "n1", **metadata: str
    ) -> GrpcClient:
        cert, key = pair or (None, None)
        return self.grpc(node, ca=self.ca, cert=cert, key=key, **metadata)

    def tls_json(
        self, pair: CertFiles | None = None, node: str = "n1", **headers: str
    ) -> JsonClient:
        return self.json(node, tls=self.tls(pair), **headers)

    def certify(self, name: str) -> CertFiles:
        """Issue a client certificate for the user `name`."""
        self._cluster.ctl(f"certs etcd {name} --dir {self._cluster.certs}")
        return self.pair(name)

    def log_in(self, name: str, password: str = "sesame") -> str:
        with self.tls_grpc() as etcd:
            return str(etcd("Auth.Authenticate", name=name, password=password)["token"])
