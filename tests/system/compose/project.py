"""The cluster of `compose/`, with names, ports and volumes of its own for the tests.

Closing it removes everything that it made, except the base image.
"""

import json
import os
import subprocess
import tarfile
import tempfile
import time
from contextlib import closing, suppress
from datetime import UTC, datetime
from io import BytesIO
from pathlib import Path
from typing import Any
from urllib.request import urlopen

from dkv.client import Client
from dkv.errors import DkvError
from dkv.security.identity import load_identity
from tests.support import next_release
from tests.support.raw_client import RawClient, RawResponse

DIRECTORY = Path(__file__).resolve().parents[3] / "compose"
WAIT_TIMEOUT_S = 60.0
_LOOK_S = 0.02
_FIRST_PORT = 24_001
_METRICS_PORT = 9464  # of each node, in their network
DASHBOARD_PORT = 24_080
INITIAL_MEMBERS = ("n1", "n2", "n3")
ALL = (*INITIAL_MEMBERS, "n4", "n5")
# The next release is plain: its additions are appended to the source.
_NEXT = """\
FROM {image}
USER root
COPY source /source
RUN installed=$(python3 -c "import dkv; print(dkv.__path__[0])") && cd /source/dkv \\
    && for file in $(find . -name '*.py'); do cat "$file" >>"$installed/$file"; done \\
    && find "$installed"/.. -regex '.*/\\.\\./\\(dkv\\|actors\\).*\\.so' -delete \\
    && python3 -m compileall -q "$installed"
USER dkv
"""


class Missing(Exception):
    """These tests lack something that they need; the text names it."""


def run(*command: str, **options: Any) -> str:
    """Run a command.

    Returns its standard output; a failure is an `AssertionError` with all its output.
    """
    options = {"capture_output": True, "check": False, "timeout": 900, **options}
    done = subprocess.run(command, **options)
    said = (done.stdout or b"").decode(errors="replace")
    assert done.returncode == 0, (
        f"{' '.join(command)} ended with {done.returncode}:\n{said[-2000:]}"
        f"{(done.stderr or b'').decode(errors='replace')[-2000:]}"
    )
    return said.strip()


def _says_ok(url: str) -> bool:
    with suppress(OSError), urlopen(url, timeout=3.0) as answer:
        return bool(answer.status == 200)
    return False


def compose_command() -> list[str]:
    """`docker compose` if the engine's command line has it, else `docker-compose`."""
    for command in (["docker", "compose"], ["docker-compose"]):
        with suppress(OSError):
            if not subprocess.run([*command, "version"], capture_output=True).returncode:
                return command
    raise Missing("neither `docker compose` nor `docker-compose` is here")


def base_image() -> str:
    """The image that `make compose-up` chooses; BASE_IMAGE names another one."""
    with suppress(OSError):
        command = ["sh", str(DIRECTORY / "base.sh"), os.environ.get("BASE_IMAGE", "")]
        done = subprocess.run(command, capture_output=True)
        if done.returncode:
            raise Missing(done.stderr.decode().strip())
        return done.stdout.decode().strip()
    raise Missing("no `sh` here")


class Project:
    def __init__(self, name: str, base: str) -> None:
        self.name = name
        self.base = base
        self.image = name
        self.next_image = f"{name}-next"  # of the next release
        self.files = ["compose.yaml"]
        self._compose = compose_command()
        self._ports = {node: _FIRST_PORT + n for n, node in enumerate(ALL)}
        ports = {f"DKV_PORT_{n.upper()}": str(port) for n, port in self._ports.items()}
        names = {"COMPOSE_PROJECT_NAME": name, "DKV_IMAGE": name, "DKV_BASE_IMAGE": base}
        others = {"DKV_DASHBOARD_PORT": str(DASHBOARD_PORT), "DKV_CHAOS_SECONDS": "20"}
        self._environment = {**os.environ, **names, **ports, **others}
        self._certs = tempfile.TemporaryDirectory(prefix="dkv-compose-")

    # -- the engine ------------------------------------------------------------------------------
    def compose(self, *words: str, **options: Any) -> str:
        files = [word for file in self.files for word in ("-f", file)]
        return run(*self._compose, *files, *words, cwd=DIRECTORY, env=self._environment, **options)

    def ctl(self, *words: str) -> str:
        return self.compose("run", "--rm", "-T", "ctl", *words)

    def container(self, node: str) -> str:
        return self.compose("ps", "-a", "-q", node)

    def inspect(self, node: str) -> dict[str, Any]:
        found: dict[str, Any] = json.loads(run("docker", "inspect", self.container(node)))[0]
        return found

    def address(self, node: str) -> str:
        return str(self.inspect(node)["NetworkSettings"]["Networks"][self.network]["IPAddress"])

    @property
    def network(self) -> str:
        return f"{self.name}_default"

    def start(self, node: str) -> float:
        """Start a node with the engine.

        Returns the seconds until its `/readyz` said that it is ready.
        """
        container = self.container(node)
        run("docker", "start", container)
        url = f"http://{self.address(node)}:{_METRICS_PORT}/readyz"
        while not _says_ok(url):
            time.sleep(_LOOK_S)
        ready = datetime.now(UTC)
        began = datetime.fromisoformat(self.inspect(node)["State"]["StartedAt"])
        return (ready - began).total_seconds()

    def build_next(self) -> None:
        """Build the image of the next release: this one's, with additions to its modules."""
        with tempfile.TemporaryDirectory(prefix="dkv-compose-") as directory:
            next_release.write(Path(directory, "source"))
            Path(directory, "Dockerfile").write_text(_NEXT.format(image=self.image))
            run("docker", "build", "--tag", self.next_image, directory)

    def install(self, node: str, image: str) -> None:
        """Replace a node's container by one of another image. Containers that are made later have
        this image, too."""
        self._environment["DKV_IMAGE"] = image
        self.compose("up", "--detach", "--no-deps", node)

    def fetch_certificates(self) -> None:
        """Fetch the files that a client on this machine needs, as the documentation says."""
        tar = ("run", "--rm", "-T", "--entrypoint", "tar", "ctl", "-c", "-C", "/certs", ".")
        command = [*self._compose, *tar]
        done = subprocess.run(command, cwd=DIRECTORY, env=self._environment, capture_output=True)
        with tarfile.open(fileobj=BytesIO(done.stdout)) as archive:
            # Not `extractall`: if root may not change a file's owner, that leaves its mode too.
            for member in archive:
                if content := archive.extractfile(member):
                    file = Path(self._certs.name, Path(member.name).name)
                    file.touch(member.mode)
                    file.write_bytes(content.read())

    def close(self) -> None:
        self.files = ["compose.yaml", "five.yaml"]
        self.compose("down", "--volumes", "--remove-orphans", "--timeout", "5")
        run("docker", "image", "rm", "--force", self.image, self.next_image)
        self._certs.cleanup()

    # -- the cluster from outside ----------------------------------------------------------------
    def endpoints(self, *nodes: str) -> list[str]:
        return [f"127.0.0.1:{self._ports[node]}" for node in nodes or INITIAL_MEMBERS]

    def client(self, *nodes: str, timeout: float = 10.0) -> Client:
        """A client pinned to these nodes (default: the three).

        Other addresses are unknown outside their network.
        """
        certs = Path(self._certs.name)
        pair = {"cert": certs / "admin.cert", "key": certs / "admin.key", "cacert": certs / "trust"}
        return Client(self.endpoints(*nodes), pin=True, timeout=timeout, **pair)

    def send(self, node: str, *op: Any) -> RawResponse:
        """Send an operation that this release's client may not know."""
        certs = Path(self._certs.name)
        identity = load_identity(certs / "admin.cert", certs / "admin.key", certs / "trust", None)
        client = RawClient(self.endpoints(node)[0], identity, 10.0)
        with closing(client):
            client.find_server_key()
            with client.connect() as caller:
                return caller.send(op)

    def wait_ready(self, *nodes: str) -> float:
        """Wait until each node answers a linearizable read. Returns the seconds."""
        began = time.monotonic()
        for node in nodes or INITIAL_MEMBERS:
            while True:
                with suppress(DkvError), self.client(node, timeout=1.0) as kv:
                    kv.get("never")
                    break
                assert time.monotonic() - began < WAIT_TIMEOUT_S, f"{node} is not ready"
                time.sleep(_LOOK_S)
        return time.monotonic() - began

    def leader(self, *asked: str) -> tuple[str, int]:
        """The leader's name and term, confirmed by a majority."""
        give_up = time.monotonic() + WAIT_TIMEOUT_S
        while time.monotonic() < give_up:
            with suppress(DkvError), self.client(*asked, timeout=2.0) as kv:
                kv.get("never")
                known = kv.members()
                if known["leader"]:
                    return str(known["leader"]), int(known["term"])
            time.sleep(_LOOK_S)
        raise AssertionError(f"no leader within {WAIT_TIMEOUT_S:.0f} s")

    def wait_voters(self, *nodes: str) -> None:
        """Wait until exactly these nodes vote."""
        give_up = time.monotonic() + WAIT_TIMEOUT_S
        voters: tuple[str, ...] = ()
        while voters != nodes:
            assert time.monotonic() < give_up, f"voters are {', '.join(voters) or 'not known'}"
            with suppress(DkvError), self.client() as kv:
                found = kv.execute("member_list")["members"]
                voters = tuple(m["name"] for m in found if m["role"] in ("leader", "voter"))
            time.sleep(_LOOK_S)
