"""Runs a real kube-apiserver and kube-controller-manager, without a kubelet."""

import json
import ssl
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPResponse, HTTPSConnection
from pathlib import Path
from secrets import token_hex
from typing import Any

from tests.support.etcd.programs import find_program
from tests.support.external.external_commands import eventually, run
from tests.support.processes.ports import free_ports

NAMESPACE = "/api/v1/namespaces/t"
_INSTALL_HINT = "install conda-forge's kubernetes-server and kubernetes-client"
_PROGRAMS = ("kube-apiserver", "kube-controller-manager", "kubectl")
_TIMEOUT_S = 60


class Connection:
    """A connection to an API server. After `close`, the next request connects again."""

    def __init__(self, port: int, token: str, timeout_s: float | None) -> None:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname = False
        tls.verify_mode = ssl.CERT_NONE
        self._http = HTTPSConnection("127.0.0.1", port, timeout=timeout_s, context=tls)
        self._token = token

    def open(self, path: str, method: str = "GET", document: Any = None) -> HTTPResponse:
        """Send a request, and return the response unread."""
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": content_type}
        self._http.request(method, path, document and json.dumps(document), headers)
        return self._http.getresponse()

    def close(self) -> None:
        self._http.close()


class ApiServer:
    """An API server that stores its data at the etcd `urls`, and a client for that server.

    The server compacts every 15 s, and Events expire after 20 s. The watch cache is disabled for
    ConfigMaps only, so that their lists and watches reach the store.
    """

    def __init__(self, directory: Path, urls: list[str]) -> None:
        self._paths = {name: find_program(name, "KUBE_BIN", _INSTALL_HINT) for name in _PROGRAMS}
        self._directory = directory
        self._urls = urls
        self._token = token_hex(16)
        [self._port] = free_ports(1)
        self.processes: list[subprocess.Popen[bytes]] = []
        server = {"server": f"https://127.0.0.1:{self._port}", "insecure-skip-tls-verify": True}
        kubeconfig = {
            "current-context": "c",
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u", "namespace": "t"}}],
            "clusters": [{"name": "c", "cluster": server}],
            "users": [{"name": "u", "user": {"token": self._token}}],
        }
        (directory / "kubeconfig").write_text(json.dumps(kubeconfig))
        (directory / "tokens").write_text(f"{self._token},admin,1,system:masters\n")
        run("openssl", "genrsa", "-out", "accounts.key", "2048", cwd=directory)

    # -- processes -------------------------------------------------------------------------------
    def start(self, options: str = "") -> None:
        """Start the API server, with `options` overriding the defaults, and wait until ready."""
        self._start(
            "kube-apiserver",
            f"--etcd-servers={','.join(self._urls)} --etcd-compaction-interval=15s "
            "--watch-cache-sizes=configmaps#0 --event-ttl=20s --lease-reuse-duration-seconds=2 "
            f"--cert-dir=. --bind-address=127.0.0.1 --secure-port={self._port} "
            "--advertise-address=192.0.2.1 --token-auth-file=tokens --authorization-mode=RBAC "
            "--service-cluster-ip-range=10.0.0.0/24 --service-account-issuer=https://test "
            "--service-account-key-file=accounts.key "
            f"--service-account-signing-key-file=accounts.key {options}",
            "/readyz",
        )

    def start_controllers(self) -> None:
        self._start(
            "kube-controller-manager",
            "--kubeconfig=kubeconfig --secure-port=0 --kube-api-qps=200 --kube-api-burst=200 "
            "--service-account-private-key-file=accounts.key",
            f"{NAMESPACE}/serviceaccounts/default",
        )

    def close(self) -> None:
        """Kill the API server and the controller manager."""
        while self.processes:
            with self.processes.pop() as process:
                process.kill()

    def read_logs(self) -> list[str]:
        """Return the log lines of the API server and the controller manager."""
        return [
            line for log in self._directory.glob("*.log") for line in log.read_text().split("\n")
        ]

    def _start(self, name: str, options: str, ready_path: str) -> None:
        path = self._directory / f"{name}.log"
        with path.open("ab") as log:
            command = [self._paths[name], *options.split()]
            process = subprocess.Popen(command, cwd=self._directory, stdout=log, stderr=log)
        self.processes.append(process)

        def is_ready() -> bool:
            with suppress(OSError):
                return self.request(ready_path)[0] == 200
            return False

        eventually(
            lambda: process.poll() is not None or is_ready(), f"{ready_path} responds; see {path}"
        )
        assert process.poll() is None, path.read_text()[-2_000:]

    # -- requests --------------------------------------------------------------------------------
    def kubectl(self, *args: str, document: Any = None) -> str:
        options = ("--kubeconfig=kubeconfig", "--cache-dir=cache")
        command = (self._paths["kubectl"], *options, *args)
        return run(*command, cwd=self._directory, input=json.dumps(document).encode())

    def connect(self, timeout_s: float | None = _TIMEOUT_S) -> Connection:
        return Connection(self._port, self._token, timeout_s)

    def request(self, path: str, method: str = "GET", document: Any = None) -> tuple[int, bytes]:
        """Return the status and the body of the response."""
        with self._open(path, method, document) as response:
            return response.status, response.read()

    def __call__(self, path: str, method: str = "GET", document: Any = None) -> Any:
        """Send a request that must succeed, and return the decoded response."""
        status, body = self.request(path, method, document)
        assert status < 300, body[:500]
        return json.loads(body)

    def create_all(self, kind: str, objects: Iterable[Any]) -> None:
        """Create the objects one by one, on one connection."""
        with closing(self.connect()) as connection:
            for resource in objects:
                response = connection.open(f"{NAMESPACE}/{kind}", "POST", resource)
                body = response.read()
                assert response.status == 201, body[:500]

    def create(self, kind: str, name: str, **fields: Any) -> Any:
        return self(f"{NAMESPACE}/{kind}", "POST", {"metadata": {"name": name}, **fields})

    def names(self, kind: str) -> list[str]:
        return [item["metadata"]["name"] for item in self(f"{NAMESPACE}/{kind}")["items"]]

    @contextmanager
    def watch(self, kind: str, version: str = "") -> Iterator[Iterator[Any]]:
        """Yield an iterator of the events after this resourceVersion (default: the current)."""
        version = version or self(f"{NAMESPACE}/{kind}?limit=1")["metadata"]["resourceVersion"]
        with self._open(f"{NAMESPACE}/{kind}?watch=1&resourceVersion={version}") as response:
            yield map(json.loads, response)

    @contextmanager
    def _open(self, path: str, method: str = "GET", document: Any = None) -> Iterator[Any]:
        with (
            closing(self.connect()) as connection,
            connection.open(path, method, document) as response,
        ):
            yield response
