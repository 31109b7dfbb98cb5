"""Real nodes whose etcd ports need TLS and a user."""

import ssl
from pathlib import Path
from typing import Any

from click.testing import CliRunner

from dkv_cli.ctl.main import cli
from tests.support.etcd.clients import Grpc, Json
from tests.support.etcd.cluster import EtcdCluster
from tests.support.x509_authority import OtherAuthority

Pair = tuple[Path, Path]


class Secured(EtcdCluster):
    """Its ports have the files of `dkvctl certs`, and trust another authority's clients too."""

    def __init__(self, directory: Path, size: int, *options: str) -> None:
        super().__init__(directory, size, secure=True, options=options)
        self.certs = directory / "certs"
        self.ctl(f"certs etcd --dir {self.certs} --node " + " --node ".join(self.names))
        self.ca = self.certs / "etcd-ca.crt"
        self.other = OtherAuthority(directory, "other")
        (directory / "both.crt").write_bytes(self.ca.read_bytes() + self.other.file.read_bytes())

    def flags(self, name: str, **changes: str) -> list[str]:
        cert, key = map(str, self.pair(name))
        files = {"etcd_cert": cert, "etcd_key": key}
        if "--etcd-open" in self.options:
            files["certs"] = str(self.certs)  # an open port finds its client CA only there
        else:
            files["etcd_client_ca"] = f"{self.directory}/both.crt"
        return super().flags(name, **files | changes)

    def wait_ports(self, *names: str, **options: Any) -> None:
        super().wait_ports(*names, tls=self.tls())

    def pair(self, name: str) -> Pair:
        return self.certs / f"{name}.etcd.crt", self.certs / f"{name}.etcd.key"

    def tls(self, pair: Pair | None = None) -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=self.ca)
        if pair:
            context.load_cert_chain(*pair)
        return context

    def by_grpc(self, pair: Pair | None = None, node: str = "n1", **metadata: str) -> Grpc:
        cert, key = pair or (None, None)
        return self.grpc(node, ca=self.ca, cert=cert, key=key, **metadata)

    def by_json(self, pair: Pair | None = None, node: str = "n1", **headers: str) -> Json:
        return self.json(node, tls=self.tls(pair), **headers)

    def ctl(self, line: str, typed: str = "", code: int = 0, who: str = "admin") -> str:
        files = [f"--{k}={path}" for k, path in self.client_options(who).items()]
        shared = [f"--endpoint={self.endpoints()[0]}", "--timeout=20"]
        result = CliRunner().invoke(cli, [*files, *shared, *line.split()], input=typed)
        assert result.exit_code == code, result.output
        return result.output

    def certify(self, name: str) -> Pair:
        self.ctl(f"certs etcd {name} --dir {self.certs}")
        return self.pair(name)

    def log_in(self, name: str, password: str = "sesame") -> str:
        with self.by_grpc() as etcd:
            return str(etcd("Auth.Authenticate", name=name, password=password)["token"])
