"""The Docker Compose project in `compose/`, with separate names, ports and volumes for tests."""

import json
import os
import subprocess
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from io import BytesIO
from pathlib import Path
from typing import Any
from urllib.request import urlopen

from dkv._errors import DkvError
from dkv._security.identity import load_identity
from dkv.client import Client
from dkv_services.admin.monitoring.member_list import fetch_member_list
from dkv_services.check.linearizability.recorder import Recorder
from tests.support.compatibility import next_release
from tests.support.external.docker import COMPOSE_DIRECTORY, find_compose_command
from tests.support.external.external_commands import run
from tests.support.protocol.raw_client import RawClient, RawResponse
from tests.support.waiting import wait_until
from tests.support.workload.runner import Workload

WAIT_TIMEOUT_S = 60.0
_FIRST_PORT = 24_001
_METRICS_PORT = 9464  # inside the Docker network
DASHBOARD_PORT = 24_080
INITIAL_MEMBERS = ("n1", "n2", "n3")
ALL_NODES = (*INITIAL_MEMBERS, "n4", "n5")
# Builds a simulated next release by appending the patches of `next_release` to installed modules.
_NEXT_RELEASE_DOCKERFILE = """\
FROM {image}
USER root
COPY source /source
RUN site=$(python3 -c "import site; print(site.getsitepackages()[0])") && cd /source \\
    && for file in $(find . -name '*.py'); do cat "$file" >>"$site/${{file#./actors/}}"; done \\
    && python3 -m compileall -q "$site/dkv" "$site/dkv_actors"
USER dkv
"""


def peers_of(node: str) -> list[str]:
    """Return the other initial members."""
    return [name for name in INITIAL_MEMBERS if name != node]


def _responds_ok(url: str) -> bool:
    with suppress(OSError), urlopen(url, timeout=3.0) as response:
        return bool(response.status == 200)
    return False


class Project:
    """Controls the containers. `close` removes everything they use except the base image."""

    def __init__(self, name: str, base: str) -> None:
        self.name = name
        self.base = base  # The base image from which the dkv image is built.
        self.image = name
        self.next_image = f"{name}-next"
        self.files = ["compose.yaml"]
        self._compose = find_compose_command()
        self._ports = {node: _FIRST_PORT + n for n, node in enumerate(ALL_NODES)}
        ports = {f"DKV_PORT_{n.upper()}": str(port) for n, port in self._ports.items()}
        names = {"COMPOSE_PROJECT_NAME": name, "DKV_IMAGE": name, "DKV_BASE_IMAGE": base}
        others = {"DKV_DASHBOARD_PORT": str(DASHBOARD_PORT), "DKV_CHAOS_SECONDS": "20"}
        self._environment = {**os.environ, **names, **ports, **others}
        self.configure(DKV_BACKUP_URL="")  # Never write to the developer's own repository.
        self._certs = tempfile.TemporaryDirectory(prefix="dkv-compose-")

    # -- Docker ----------------------------------------------------------------------------------
    def compose(self, *args: str, **options: Any) -> str:
        files = [arg for file in self.files for arg in ("-f", file)]
        return run(
            *self._compose, *files, *args, cwd=COMPOSE_DIRECTORY, env=self._environment, **options
        )

    def make(self, *args: str) -> str:
        """Run a make target, such as compose-up, on this project."""
        settings = {"BASE_IMAGE": self.base, "COMPOSE_FILE": ":".join(self.files)}
        return run("make", *args, cwd=COMPOSE_DIRECTORY.parent, env=self._environment | settings)

    def configure(self, **settings: str) -> None:
        """Override settings of .env in all later commands."""
        self._environment.update(settings)

    def ctl(self, *args: str) -> str:
        return self.compose("run", "--rm", "-T", "ctl", *args)

    def container(self, node: str) -> str:
        return self.compose("ps", "-a", "-q", node)

    def inspect(self, node: str) -> dict[str, Any]:
        details: dict[str, Any] = json.loads(run("docker", "inspect", self.container(node)))[0]
        return details

    def address(self, node: str) -> str:
        return str(self.inspect(node)["NetworkSettings"]["Networks"][self.network]["IPAddress"])

    @property
    def network(self) -> str:
        return f"{self.name}_default"

    def start(self, node: str) -> None:
        """Start a node's container, and wait until its `/readyz` succeeds and it serves clients."""
        run("docker", "start", self.container(node))
        url = f"http://{self.address(node)}:{_METRICS_PORT}/readyz"
        wait_until(lambda: _responds_ok(url), f"{node} is ready", timeout_s=WAIT_TIMEOUT_S)
        self.wait_ready(node)

    def build_next_image(self) -> None:
        """Build the image of a simulated next release, for testing upgrades."""
        with tempfile.TemporaryDirectory(prefix="dkv-compose-") as directory:
            next_release.write(Path(directory, "source"))
            Path(directory, "Dockerfile").write_text(
                _NEXT_RELEASE_DOCKERFILE.format(image=self.image)
            )
            run("docker", "build", "--tag", self.next_image, directory)

    def install(self, node: str, image: str) -> None:
        """Recreate a node's container from `image`, which later containers will also use."""
        self._environment["DKV_IMAGE"] = image
        self.compose("up", "--detach", "--no-deps", node)

    def fetch_certificates(self) -> Path:
        """Copy the admin's credentials here in the documented way, and return their directory."""
        tar = ("run", "--rm", "-T", "--entrypoint", "tar", "ctl", "-c", "-C", "/certs", ".")
        command = [*self._compose, *tar]
        result = subprocess.run(
            command, cwd=COMPOSE_DIRECTORY, env=self._environment, capture_output=True
        )
        with tarfile.open(fileobj=BytesIO(result.stdout)) as archive:
            # Avoid `extractall`: when root may not chown a file, it also skips setting the mode.
            for member in archive:
                if content := archive.extractfile(member):
                    file = Path(self._certs.name, Path(member.name).name)
                    file.touch(member.mode)
                    file.write_bytes(content.read())
        return Path(self._certs.name)

    def close(self) -> None:
        self.files = ["compose.yaml", "five.yaml"]
        self.compose("down", "--volumes", "--remove-orphans", "--timeout", "5")
        run("docker", "image", "rm", "--force", self.image, self.next_image)
        self._certs.cleanup()

    # -- clients ---------------------------------------------------------------------------------
    def endpoints(self, *nodes: str) -> list[str]:
        return [f"127.0.0.1:{self._ports[node]}" for node in nodes or INITIAL_MEMBERS]

    def client(self, *nodes: str, timeout: float = WAIT_TIMEOUT_S) -> Client:
        """Return a client that uses only these nodes (default: the initial members).

        The addresses that the nodes advertise do not resolve outside the Docker network.
        """
        certs = Path(self._certs.name)
        credentials = {
            "cert": certs / "admin.cert",
            "key": certs / "admin.key",
            "cacert": certs / "trust",
        }
        return Client(self.endpoints(*nodes), pin=True, timeout=timeout, **credentials)

    @contextmanager
    def workload(self) -> Iterator[Workload]:
        """Run the checked workload during the block, and then compare the nodes' state hashes."""
        with ExitStack() as stack:
            writers = [
                Recorder(stack.enter_context(self.client(node, *peers_of(node))), node)
                for node in INITIAL_MEMBERS
            ]
            with Workload(writers) as workload:
                yield workload
        print(f"  longest write gap: {workload.longest_write_gap_s():.2f} s")
        self.ctl("check", "hash")

    def put_and_back_up(self, key: str, value: str) -> tuple[str, int]:
        """Write a key, wait until it can be restored, and return its timeline and revision."""
        revision = json.loads(self.ctl("put", key, value, "-ojson"))["mod_revision"]

        def find_timeline() -> str | None:
            output = self.compose("run", "--rm", "-T", "--no-deps", "backup", "list", "-ojson")
            for timeline in json.loads(output):
                if timeline["ranges"][-1]["last_revision"] >= revision:
                    return timeline["timeline"]
            return None

        return wait_until(find_timeline, f"{key} is backed up", timeout_s=WAIT_TIMEOUT_S), revision

    def send(self, node: str, *op: Any) -> RawResponse:
        """Send an operation that this release's client may not know."""
        certs = Path(self._certs.name)
        identity = load_identity(certs / "admin.cert", certs / "admin.key", certs / "trust", None)
        client = RawClient(self.endpoints(node)[0], identity, WAIT_TIMEOUT_S)
        with closing(client):
            # The trust file may list several server keys. Find the one that this node uses.
            client.find_server_key()
            with client.connect() as connection:
                return connection.send(op)

    def wait_ready(self, *nodes: str) -> None:
        """Wait until each node (default: the initial members) serves a linearizable read."""

        def is_ready(node: str) -> bool:
            with suppress(DkvError), self.client(node, timeout=1.0) as kv:
                kv.get("probe")
                return True
            return False

        for node in nodes or INITIAL_MEMBERS:
            wait_until(partial(is_ready, node), f"{node} is ready", timeout_s=WAIT_TIMEOUT_S)

    def leader(self, *nodes: str) -> tuple[str, int]:
        """Query these nodes, and return the name and term of a leader that has a quorum."""

        def find_leader() -> tuple[str, int] | None:
            with suppress(DkvError), self.client(*nodes, timeout=2.0) as kv:
                kv.get("probe")  # A linearizable read needs a quorum.
                info = kv.members()
                if info.leader:
                    return info.leader, info.term
            return None

        return wait_until(find_leader, "a leader is elected", timeout_s=WAIT_TIMEOUT_S)

    def wait_voters(self, *nodes: str) -> None:
        """Wait until exactly these nodes are voters."""

        def list_voters() -> tuple[str, ...]:
            with suppress(DkvError), self.client() as kv:
                members = fetch_member_list(kv).members
                return tuple(m.name for m in members if m.role in ("leader", "voter"))
            return ()

        wait_until(lambda: list_voters() == nodes, f"voters are {nodes}", timeout_s=WAIT_TIMEOUT_S)
