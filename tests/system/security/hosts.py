"""The machines of the security guides: three nodes, a workstation and one outside machine.

Each has its own files and its own network namespace, so addresses and firewall rules are real.
The switch has a namespace too, so nothing is added to the network of the real machine.
"""

import re
import shutil
import subprocess
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.support.external.external_commands import eventually
from tests.support.host.privileges import privileges
from tests.support.processes.machine import PYTHON, Machine, machine_skip_reason
from tests.support.processes.network import run_privileged
from tests.support.project.markdown import ROOT, parse

_PROFILE = """
set -a
touch ~/.shell; . ~/.shell
# The typed passphrase. Its length divides a read buffer, so each program starts at a new line.
exec < <(yes passphrase-1234)
# The tests wait for conditions instead.
sleep() { :; }
"""
_SCP = """
for last; do :; done
target=${{last#root@}}
for file; do
    [ "$file" = "$last" ] || cp "$file" "{directory}/${{target%%:*}}${{target#*:}}"
done
"""


class Block(NamedTuple):
    """A code block. It runs on the workstation, or where a first line such as "# On n1" says."""

    language: str
    text: str


def read_blocks(page: str) -> dict[str, list[Block]]:
    """Return the code blocks under each heading of a page, given its path under docs/."""
    tokens = parse(ROOT / "docs" / page)
    blocks: dict[str, list[Block]] = {}
    for index, token in enumerate(tokens):
        if token.type == "heading_open":
            heading = tokens[index + 1].content
        elif token.type == "fence":
            blocks.setdefault(heading, []).append(Block(token.info, token.content))
    return blocks


CERTIFICATES = read_blocks("certificates.md")


def site_skip_reason() -> str:
    """Return why the site cannot be simulated here, or an empty string if it can."""
    packages = {"nft": "nftables", "curl": "curl", "nsenter": "util-linux", "openssl": "openssl"}
    missing = [package for tool, package in packages.items() if not shutil.which(tool)]
    return f"the security guides need {', '.join(missing)}" if missing else machine_skip_reason()


class Host(Machine):
    """A machine in the network namespace of the process `pid`. Its shell keeps its variables."""

    def __init__(self, root: Path, address: str, pid: int) -> None:
        super().__init__(root)
        self.address = address
        self.launcher = ["nsenter", f"--target={pid}", "--net"]
        self.profile += _PROFILE
        self.write_script("/opt/bin/scp", _SCP.format(directory=root.parent))

    def run(self, commands: str) -> str:
        return super().run(f"{commands}\n{{ export -p; declare -f; }} >~/.shell")

    def _shell(self, commands: str) -> list[str]:
        # Without a session of its own, a prompt would read from the developer's terminal.
        return ["setsid", "--wait", *self.launcher, *super()._shell(commands)]


class Site(ExitStack):
    """A cluster with an etcd port, set up as in the installation guide."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self._directory = directory

    def install(self) -> None:
        self._switch = ["nsenter", f"--target={self._create_namespace()}", "--net"]
        run_privileged(*self._switch, "ip", "link", "add", "switch", "up", "type", "bridge")
        self.nodes = [self._create_host(f"n{i}", f"10.0.0.{i}") for i in (1, 2, 3)]
        self.workstation = self._create_host("workstation", "10.0.0.100")
        self.outsider = self._create_host("outsider", "10.0.0.66")
        for node in self.nodes:
            self.install_node(node)
        self.run(*CERTIFICATES["Create certificates for a cluster"])
        self.workstation.run("""
            for i in 1 2 3; do
                dkvctl certs etcd --node n$i --host 10.0.0.$i
                scp certs/etcd-ca.crt certs/n$i.etcd.* root@n$i:/etc/dkv
            done
            dkvctl context save production --endpoint 10.0.0.1:3000,10.0.0.2:3000,10.0.0.3:3000 \
                --cert certs/admin.cert --key certs/admin.key --cacert certs/trust
        """)
        for node in self.nodes:
            node.run("chown -R dkv:dkv /etc/dkv; systemctl enable --now dkv@$NAME")
        self.wait_until_healthy()

    def install_node(self, node: Host) -> None:
        """Make the machine as it is after a fresh installation, without certificates or data."""
        node.run(f"""
            systemctl stop dkv@$NAME
            rm -rf /etc/dkv /var/lib/dkv
            # Without --no-log-init, useradd would write to the real /var/log.
            id dkv || useradd --system --user-group --no-create-home --no-log-init dkv
            mkdir -p /etc/dkv /etc/systemd/system
            cp /opt/source/docs/systemd/dkv@.service /etc/systemd/system
            cp /opt/source/docs/systemd/dkv.env /etc/dkv/env
            echo DKV_LISTEN_ETCD={node.address}:2379 >>/etc/dkv/env
        """)

    def wait_until_healthy(self) -> None:
        """Wait until all three members vote, and their etcd ports have a valid certificate."""
        run = self.workstation.run
        eventually(lambda: "3 of 3" in run("dkvctl health"), "three healthy voters")
        urls = " ".join(f"https://{node.address}:2379/health" for node in self.nodes)
        fetch = f"curl --silent --show-error --cacert certs/etcd-ca.crt {urls}"
        eventually(lambda: run(fetch).count('"true"') == 3, "three healthy etcd ports")

    def run(self, *blocks: Block) -> None:
        """Run each block where it says. The output must match that of a console block."""
        for block in blocks:
            if block.language == "console":
                self._run_session(block.text)
                continue
            assert block.language == "sh", block
            match block.text.partition("\n")[0]:
                case "# On every node":
                    for node in self.nodes:
                        node.run(block.text)
                case "# On every node, replacing n1 with its name":
                    for node in self.nodes:
                        node.run(block.text.replace("n1", node.name))
                case line if line.startswith("# "):
                    [node] = [node for node in self.nodes if line == f"# On {node.name}"]
                    node.run(block.text)
                case _:
                    self.workstation.run(block.text)

    def rotate_ca(self, nodes: str = "n1 n2 n3") -> None:
        """Follow the guide, and copy files to these nodes."""
        renew, copy, _rebuild = CERTIFICATES["Renew certificates"]
        self.run(renew, copy._replace(text=copy.text.replace("n1 n2 n3", nodes)))
        for step in CERTIFICATES["Rotate the CA"]:
            # As the guide says, a step is repeated until the previous one's files are in use.
            eventually(partial(self.workstation.run, step.text), "the step is accepted")

    def _run_session(self, session: str) -> None:
        def mask(text: str) -> str:
            return re.sub(r"\b[0-9a-f]{13,16}\b|\d{4}-\d\d-\d\d", "*", " ".join(text.split()))

        command, _, printed = session.removeprefix("$ ").partition("\n")
        pattern = ".*".join(re.escape(mask(part)) for part in printed.split("...\n"))
        output = self.workstation.run(command)
        assert re.fullmatch(pattern, mask(output)), output

    def _create_namespace(self) -> int:
        """Start a process that holds a new network namespace until the site is closed."""
        command = ["unshare", "--net", "sh", "-ec", "ip link set lo up; echo; exec cat"]
        with privileges():
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.enter_context(process)
        assert process.stdout
        assert process.stdout.readline()
        # The guide's firewall rules must never reach the real machine.
        with privileges():
            assert not Path(f"/proc/{process.pid}/ns/net").samefile("/proc/self/ns/net")
        return process.pid

    def _create_host(self, name: str, address: str) -> Host:
        pid = self._create_namespace()
        host = Host(self._directory / name, address, pid)
        self.callback(host.close)
        cable = f"ip link add {name} up master switch type veth peer name eth0 netns {pid}"
        run_privileged(*self._switch, *cable.split())
        host.run(f"""
            ip address add {address}/24 dev eth0
            ip link set eth0 up
            {PYTHON} -m venv /opt/dkv
        """)
        return host
