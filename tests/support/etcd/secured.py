"""A cluster of real nodes whose etcd ports require TLS and authentication.

An etcd port is the process that serves the etcd API for a node, as a client of that node. The
option `--etcd-open` lets clients use that API without authentication.
"""

import ssl
from pathlib import Path
from typing import Any, NamedTuple

from click.testing import CliRunner

from dkv_cli.ctl.main import cli
from tests.support.etcd.clients import GrpcClient, JsonClient
from tests.support.etcd.cluster import EtcdCluster
from tests.support.x509_authority import ExternalAuthority


class CertFiles(NamedTuple):
    """The paths of an X.509 certificate and its private key."""

    cert: Path
    key: Path


class SecuredEtcdCluster(EtcdCluster):
    """Uses certificates from `dkvctl certs`, and also trusts clients of an external CA."""

    def __init__(self, directory: Path, size: int, *options: str) -> None:
        super().__init__(directory, size, secure=True, options=options)
        self.certs = directory / "certs"
        self.ctl(f"certs etcd --dir {self.certs} --node " + " --node ".join(self.names))
        self.ca = self.certs / "etcd-ca.crt"
        self.other = ExternalAuthority(directory, "other")  # The external CA.
        (directory / "both.crt").write_bytes(self.ca.read_bytes() + self.other.file.read_bytes())

    def flags(self, name: str, **changes: str) -> list[str]:
        cert, key = map(str, self.pair(name))
        files = {"etcd_cert": cert, "etcd_key": key}
        if "--etcd-open" in self.options:
            # With --etcd-open, the client CA can only come from the certificate directory.
            files["certs"] = str(self.certs)
        else:
            files["etcd_client_ca"] = f"{self.directory}/both.crt"
        return super().flags(name, **files | changes)

    def wait_ports(self, *names: str, **options: Any) -> None:
        # An open port does not trust the external CA, and needs no certificate.
        pair = None if "--etcd-open" in self.options else CertFiles(*self.other.issue("probe"))
        super().wait_ports(*names, tls=self.tls(pair))

    def pair(self, name: str) -> CertFiles:
        """Return the certificate and key files of a node or user."""
        return CertFiles(self.certs / f"{name}.etcd.crt", self.certs / f"{name}.etcd.key")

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

    def ctl(self, line: str, stdin: str = "", code: int = 0, principal: str = "admin") -> str:
        """Run dkvctl as `principal`, check its exit code, and return its output."""
        files = [f"--{option}={path}" for option, path in self.client_options(principal).items()]
        options = [f"--endpoint={self.endpoints()[0]}", "--timeout=20"]
        result = CliRunner().invoke(cli, [*files, *options, *line.split()], input=stdin)
        assert result.exit_code == code, result.output
        return result.output

    def certify(self, name: str) -> CertFiles:
        """Issue a client certificate for the user `name`."""
        self.ctl(f"certs etcd {name} --dir {self.certs}")
        return self.pair(name)

    def log_in(self, name: str, password: str = "sesame") -> str:
        with self.tls_grpc() as etcd:
            return str(etcd("Auth.Authenticate", name=name, password=password)["token"])
