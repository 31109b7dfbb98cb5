"""A copy of the Compose project in `compose/`, with separate names, ports and volumes for tests."""

import json
import os
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any
from urllib.request import urlopen

from dkv._errors import DkvError
from dkv.client import Client
from dkv.client._config.bundle import load_bundle
from dkv_services.admin.monitoring.member_list import fetch_member_list
from dkv_services.check.linearizability.recorder import Recorder
from tests.support.compatibility import next_release
from tests.support.external.docker import find_compose_command
from tests.support.external.external_commands import run
from tests.support.processes.metrics import suppress_http_errors
from tests.support.protocol.raw_client import RawClient, RawResponse
from tests.support.waiting import wait_until
from tests.support.workload.runner import Workload
from tests.system.compose.guide import copy_source, read_blocks, run_block

WAIT_TIMEOUT_S = 60.0
_FIRST_PORT = 24_001
_FIRST_ETCD_PORT = 24_011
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
    with suppress_http_errors(), urlopen(url, timeout=3.0) as response:
        return bool(response.status == 200)
    return False


class Project:
    """Controls the containers. `close` removes everything they use except the base image."""

    def __init__(self, name: str, base: str) -> None:
        self.name = name
        self.base = base  # The base image from which the dkv image is built.
        self.image = name
        self.next_image = f"{name}-next"
        self._compose = find_compose_command()
        self._ports = {node: _FIRST_PORT + n for n, node in enumerate(ALL_NODES)}
        ports = {f"DKV_PORT_{n.upper()}": str(port) for n, port in self._ports.items()}
        ports |= {f"DKV_ETCD_PORT_N{n + 1}": str(_FIRST_ETCD_PORT + n) for n in range(3)}
        names = {"COMPOSE_PROJECT_NAME": name, "DKV_IMAGE": name}
        bases = {"DKV_BASE_IMAGE": base, "BASE_IMAGE": base}
        others = {"DKV_DASHBOARD_PORT": str(DASHBOARD_PORT), "DKV_CHAOS_SECONDS": "20"}
        self._environment = os.environ | names | bases | ports | others
        self.configure(PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}")
        self._source = tempfile.TemporaryDirectory(prefix="dkv-compose-")
        self._directory = Path(self._source.name, "compose")
        self._bundle = Path(self._source.name, "admin.dkvkey")
        copy_source(Path(self._source.name))

    # -- the guide -------------------------------------------------------------------------------
    def edit_settings(self, lines: str) -> None:
        """Set variables in compose/.env, where the last assignment wins."""
        with (self._directory / ".env").open("a") as file:
            print(lines, file=file)

    def use_overlays(self, *files: str) -> None:
        self.edit_settings(f"COMPOSE_FILE={':'.join(['compose.yaml', *files])}")

    def shell(self, script: str) -> str:
        """Run commands of the guide, with this project's names and ports."""
        replacements = {
            "docker compose": " ".join(self._compose),
            "dkv_n": f"{self.name}_n",
            "dkv_restore": f"{self.name}_restore",
            "localhost:2379": f"localhost:{_FIRST_ETCD_PORT}",
            "127.0.0.1:3001,127.0.0.1:3002,127.0.0.1:3003": ",".join(self.endpoints()),
        }
        for printed, actual in replacements.items():
            script = script.replace(printed, actual)
        return run("sh", "-ec", script, cwd=self._directory, env=self._environment, input=b"")

    def follow(self, heading: str) -> None:
        """Apply the settings and run the commands in a section of the guide."""
        for block in read_blocks(heading):
            if block.info == "ini":
                self.edit_settings(block.content)
            else:
                run_block(block, self.shell)

    # -- Docker ----------------------------------------------------------------------------------
    def compose(self, *args: str, **options: Any) -> str:
        return run(*self._compose, *args, cwd=self._directory, env=self._environment, **options)

    def make(self, *args: str) -> str:
        """Run a make target, such as compose-up, on this project."""
        return run("make", *args, cwd=self._source.name, env=self._environment)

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

    def fetch_bundle(self) -> None:
        """Make the admin's bundle. Clients that are running load it too."""
        text = self.compose("run", "--rm", "-T", "certs", "client", "admin", "--bundle", "-")
        new_file = self._bundle.with_suffix(".new")
        new_file.touch(0o600)
        new_file.write_text(f"{text}\n")
        new_file.replace(self._bundle)

    def close(self) -> None:
        self.use_overlays("five.yaml")
        self.compose("down", "--volumes", "--remove-orphans", "--timeout", "5")
        run("docker", "image", "rm", "--force", self.image, self.next_image)
        # Backups belong to the containers' user, so this process could not delete them.
        volume = f"--volume={self._directory}:/host"
        run("docker", "run", "--rm", volume, self.base, "rm", "-rf", "/host/backups")
        self._source.cleanup()

    # -- clients ---------------------------------------------------------------------------------
    def endpoints(self, *nodes: str) -> list[str]:
        return [f"127.0.0.1:{self._ports[node]}" for node in nodes or INITIAL_MEMBERS]

    def client(self, *nodes: str, timeout: float = WAIT_TIMEOUT_S) -> Client:
        """Return a client that uses only these nodes (default: the initial members).

        The addresses that the nodes advertise do not resolve outside the Docker network.
        """
        return Client(self.endpoints(*nodes), pin=True, timeout=timeout, bundle=self._bundle)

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
        identity = load_bundle(self._bundle).identity(int(time.time()))
        client = RawClient(self.endpoints(node)[0], identity, WAIT_TIMEOUT_S)
        with closing(client):
            # The trust file may list several server keys. Find the one that this node uses.
            client.find_server_key()
            with client.connect() as connection:
                return connection.send_when_ready(op)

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
