"""The four hosts and the workstation of the installation guide, as containers that boot systemd.

Only the workstation has the source code and access to a package index. All shells have the umask
077, as on hardened hosts.
"""

import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.external.external_commands import eventually, run
from tests.support.processes.machine import Step
from tests.support.project.markdown import ROOT

# The name of the image and the network, and the label of the containers.
_PROJECT = "dkv-systemd-test"
_SOURCE = (
    "Makefile .python-version pyproject.toml README.md LICENSE dkv actors services cli "
    "docs/systemd requirements tools"
)
# The answers to the prompts for the CA key's passphrase and its confirmation.
_TYPED_INPUT = "correct horse battery\n" * 2
_CONTAINER_OPTIONS = (
    "--cgroupns=private",
    # systemd mounts file systems to sandbox the units, which Docker forbids by default.
    "--cap-add=SYS_ADMIN",
    "--security-opt=apparmor=unconfined",
    # With ProtectProc=, it needs this to see the process whose user namespace it sets up.
    "--cap-add=SYS_PTRACE",
    "--tmpfs=/run",
    # Volumes are faster than the container's overlay file system.
    "--volume=/opt",
    "--volume=/root",
    "--volume=/tmp",
    "--volume=/var/lib",
)


class Host:
    """A container with a root shell, whose exported variables persist between commands."""

    def __init__(self, name: str, address: str) -> None:
        self.name = name
        self.address = address
        self.unit = f"dkv@{name}"
        self.container = f"{_PROJECT}-{name}"

    def create(self) -> None:
        names = (f"--name={self.container}", f"--hostname={self.name}", f"--label={_PROJECT}")
        network = (f"--network={_PROJECT}", f"--network-alias={self.name}", f"--ip={self.address}")
        run("docker", "create", *names, *network, *_CONTAINER_OPTIONS, _PROJECT)
        self.boot()
        self.run(f"export NAME={self.name}")

    def boot(self) -> None:
        run("docker", "start", self.container)
        eventually(lambda: self.run("systemctl is-system-running"), f"{self.name} boots")

    def reboot(self) -> None:
        self.attempt("systemctl reboot")  # The shutdown may kill the shell.
        run("docker", "wait", self.container)
        self.boot()

    def kill(self) -> None:
        run("docker", "kill", self.container)
        run("docker", "wait", self.container)

    def run(self, commands: str) -> str:
        """Run commands, assert that all of them succeed, and return their output."""
        result = self.attempt(f"set -eu\n{commands}\nexport -p >~/.variables")
        assert result.returncode == 0, f"{self.name} failed to run:\n{commands}\n{result.stdout}"
        return result.stdout.strip()

    def attempt(self, commands: str) -> subprocess.CompletedProcess[str]:
        """Run commands as a terminal does, which continues after a failure."""
        result = subprocess.run(
            self._shell(commands),
            input=_TYPED_INPUT,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        print(f"== {self.name}\n{commands}\n{result.stdout}", flush=True)
        return result

    @contextmanager
    def second_terminal(self, command: str) -> Iterator[None]:
        """Leave a command running during the block, and then press Ctrl-C."""
        shell = self._shell(f"echo $$ >/run/terminal.pid; exec {command}")
        with subprocess.Popen(shell, stdin=subprocess.DEVNULL):
            try:
                yield
            finally:
                self.run("kill -INT $(cat /run/terminal.pid)")

    def unit_property(self, name: str) -> str:
        return self.run(f"systemctl show --value --property {name} {self.unit}")

    def wait_for_log(self, text: str) -> None:
        """Wait until the node has logged `text` since it was last started."""
        command = f"journalctl _SYSTEMD_INVOCATION_ID={self.unit_property('InvocationID')}"
        eventually(lambda: self.run(f"{command} | grep '{text}'"), f"{self.name} logs {text}")

    def _shell(self, commands: str) -> list[str]:
        script = f"umask 077; touch ~/.variables; . ~/.variables\n{commands}"
        return ["docker", "exec", "--interactive", self.container, "bash", "-c", script]


class Site:
    """All machines of the guide, on a private network."""

    def __init__(self) -> None:
        self.hosts = [Host(f"n{number}", f"10.0.0.{number}") for number in range(1, 5)]
        self.initial_members = self.hosts[:3]
        self.workstation = Host("workstation", "10.0.0.100")

    def create(self, base_image: str) -> None:
        self.remove()  # An earlier run may have been killed.
        build = (f"--build-arg=BASE_IMAGE={base_image}", f"--tag={_PROJECT}")
        run("docker", "build", *build, str(Path(__file__).parent))
        # The Docker host gets no address or route, because its own network may use this subnet.
        isolation = ("--internal", "--opt=com.docker.network.bridge.inhibit_ipv4=true")
        subnet = ("--subnet=10.0.0.0/24", "--gateway=10.0.0.254", f"--label={_PROJECT}")
        run("docker", "network", "create", *isolation, *subnet, _PROJECT)
        for host in (*self.hosts, self.workstation):
            host.create()
        workstation = self.workstation.container
        run("docker", "network", "connect", "bridge", workstation)
        archive = ["tar", "--create", "--exclude=__pycache__", "--mode=go=", *_SOURCE.split()]
        source = subprocess.check_output(archive, cwd=ROOT)
        run("docker", "exec", "--interactive", workstation, "tar", "--extract", input=source)

    def remove(self) -> None:
        """Remove everything except the image, which the next run reuses."""
        ours = f"--filter=label={_PROJECT}"
        if containers := run("docker", "ps", "--all", "--quiet", ours).split():
            run("docker", "rm", "--force", "--volumes", *containers)
        if run("docker", "network", "ls", "--quiet", ours):
            run("docker", "network", "rm", _PROJECT)

    def run(self, *steps: Step) -> str:
        """Run each step where its comment says, and return the output."""
        return "\n".join(host.run(s.commands) for s in steps for host in self._hosts_at(s.place))

    def _hosts_at(self, place: str) -> list[Host]:
        hosts = {
            "On the workstation": [self.workstation],
            "On every member": self.hosts,
            "On every initial member": self.initial_members,
        }.get(place) or [host for host in self.hosts if host.name in re.findall(r"\w+", place)]
        assert hosts, f"unknown place: {place}"
        return hosts
