"""Executes docs/migrating-from-etcd.md on three simulated hosts.

A host is a loopback address and a directory that stands for its file system. The runbook's commands
run with their addresses and paths replaced accordingly, and without changing users. Its `systemctl`
commands start and stop child processes, which read the settings files that the runbook edits.
"""

import os
import re
import shutil
import subprocess
import sys
from hashlib import sha1
from itertools import count
from pathlib import Path
from secrets import randbelow, token_hex

from tests.support.etcd.clients import GrpcClient
from tests.support.etcd.ports import CertFiles
from tests.support.external_commands import run
from tests.support.markdown import ROOT, parse
from tests.support.processes.cluster import make_certificates
from tests.support.x509_authority import ExternalAuthority
from tests.system.etcd.programs import require_etcd

MOVES = ("Move from etcd to dkv", "Move back to etcd")
_DKV_BIN = Path(sys.executable).parent
_USER_CHANGES = re.compile(r"sudo -u dkv |-o dkv |^chown .*", re.MULTILINE)


def _shell_blocks(section: str) -> list[str]:
    tokens = parse(ROOT / "docs/migrating-from-etcd.md")
    blocks = []
    heading = ""
    for index, token in enumerate(tokens):
        if token.type == "heading_open":
            heading = tokens[index + 1].content
        elif token.info == "sh" and heading == section:
            blocks.append(token.content)
    assert blocks, f"the runbook has no commands under {section!r}"
    return blocks


class _Host:
    def __init__(self, root: Path, ip: str, environment: dict[str, str]) -> None:
        self.root = root
        self.name = root.name
        self.ip = ip
        self.peer_url = f"https://{ip}:2380"
        self.profile = ""  # Commands that set up each shell.
        self.services: dict[str, subprocess.Popen[bytes]] = {}
        self._environment = environment | {"NAME": self.name, "HOST": ip}

    def localise(self, text: str) -> str:
        """Replace the documentation's paths and addresses. All hosts share /var/backups."""
        text = re.sub(r"/etc/|/var/lib/", lambda match: f"{self.root}{match[0]}", text)
        text = text.replace("/var/backups", str(self.root.parent))
        text = text.replace("/opt/dkv/bin", str(_DKV_BIN))
        return text.replace("10.0.0.", self.ip[:-1])

    def write(self, path: str, text: str) -> None:
        file = Path(self.localise(path))
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)

    def execute(self, script: str, **variables: str) -> None:
        for part in re.split(r"^(systemctl .*)", script, flags=re.MULTILINE):
            if part.startswith("systemctl"):
                _, verb, *_, unit = part.split()
                self._systemctl(verb, unit)
                continue
            commands = self.localise(_USER_CHANGES.sub("", self.profile + part))
            if output := run("sh", "-euc", commands, env=self._environment | variables):
                print(output)

    def _systemctl(self, verb: str, unit: str) -> None:
        assert verb in ("enable", "disable", "restart")
        if verb != "enable":
            with self.services.pop(unit) as process:
                assert process.poll() is None, f"{unit} has exited; see {self.root}"
                process.terminate()
        if verb != "disable":
            self._start(unit)

    def _start(self, unit: str) -> None:
        settings, command = {
            "etcd": ("/etc/default/etcd", "etcd"),
            "dkv@$NAME": ("/etc/dkv/env", "dkv --name $NAME --data-dir /var/lib/dkv/$NAME"),
        }[unit]
        script = self.localise(f". {settings}; exec {command}")
        with (self.root / f"{command.split()[0]}.log").open("ab") as log:
            self.services[unit] = subprocess.Popen(
                ["sh", "-aec", script], env=self._environment, stdout=log, stderr=log
            )


class Runbook:
    """The deployment that the runbook assumes: etcd with client certificates, and dkv installed.

    Attributes:
        authority: etcd's CA.
        addresses: Where applications connect, whichever store is running.
    """

    def __init__(self, directory: Path) -> None:
        require_etcd("etcd", "etcdctl", "etcdutl")
        path = f"{_DKV_BIN}:{os.environ['PATH']}"
        environment = {"PATH": path, "SALT": token_hex(16)}
        # A random subnet lets concurrent tests use the runbook's port numbers.
        subnet = f"127.{1 + randbelow(250)}.{randbelow(250)}"
        self._hosts = [_Host(directory / f"n{n}", f"{subnet}.{n}", environment) for n in (1, 2, 3)]
        self._certs = directory / "certs"
        make_certificates(self._certs, [host.name for host in self._hosts], 10)
        self.authority = ExternalAuthority(directory, "etcd-ca")
        self.addresses = [f"{host.ip}:2379" for host in self._hosts]

    def prepare(self) -> None:
        """Start etcd, and follow the runbook up to the outage."""
        for host in self._hosts:
            self._install_etcd(host)
            self._install_dkv(host)
            host.execute("systemctl enable --now etcd")
        self.follow("Prepare the migration")

    def follow(self, section: str, after_first_step: str = "") -> None:
        """Run a section's commands, and wait until all members serve applications.

        `after_first_step` is a script to run on n1 once the applications have been cut off.
        """
        first = self._hosts[0]
        blocks = _shell_blocks(section)
        blocks.insert(1, f"# On n1\n{after_first_step}")
        for block in blocks:
            place, _, script = block.partition("\n")
            if place == "# In every shell":
                for host in self._hosts:
                    host.profile += script
            elif place == "# On the machine with dkv's admin certificate":
                first.execute(
                    script, DKVCTL_CERTS=str(self._certs), DKVCTL_ENDPOINT=f"{first.ip}:3000"
                )
            else:
                for host in {"# On n1": [first], "# On every member": self._hosts}[place]:
                    host.execute(script)
        for host in self._hosts:
            host.execute(
                "until ETCDCTL_ENDPOINTS=https://$HOST:2379 etcdctl endpoint health; "
                "do sleep 1; done"
            )

    def issue(self, common_name: str) -> CertFiles:
        return CertFiles(*self.authority.issue(common_name, is_rsa=True))

    def client(self) -> GrpcClient:
        """Connect to n1 with a certificate that has no common name."""
        cert, key = self.issue("")
        return GrpcClient(self.addresses[0], ca=self.authority.file, cert=cert, key=key)

    def close(self) -> None:
        for host in self._hosts:
            for process in host.services.values():
                with process:
                    process.kill()

    def _install_etcd(self, host: _Host) -> None:
        # etcd checks a peer's source address, which is 127.0.0.1, against its certificate.
        cert, key = self.authority.issue(host.name, ips=(host.ip, "127.0.0.1"))
        settings = {
            "NAME": host.name,
            "DATA_DIR": "/var/lib/etcd/default",
            "LISTEN_CLIENT_URLS": f"https://{host.ip}:2379",
            "ADVERTISE_CLIENT_URLS": f"https://{host.ip}:2379",
            "LISTEN_PEER_URLS": host.peer_url,
            "INITIAL_ADVERTISE_PEER_URLS": host.peer_url,
            "INITIAL_CLUSTER": ",".join(f"{peer.name}={peer.peer_url}" for peer in self._hosts),
            "INITIAL_CLUSTER_TOKEN": self._token_for_high_lease_ids(),
            "CLIENT_CERT_AUTH": "true",
        }
        for setting, name, source in (
            ("CERT_FILE", "server.crt", cert),
            ("KEY_FILE", "server.key", key),
            ("TRUSTED_CA_FILE", "ca.crt", self.authority.file),
        ):
            path = f"/etc/etcd/{name}"
            host.write(path, source.read_text())
            settings |= {setting: path, f"PEER_{setting}": path}
        lines = "".join(f"ETCD_{name}={value}\n" for name, value in settings.items())
        host.write("/etc/default/etcd", host.localise(lines))

    def _install_dkv(self, host: _Host) -> None:
        settings = host.localise((ROOT / "docs/systemd/dkv.env").read_text())
        settings += f"DKV_LISTEN_PEER_ADDRESS={host.ip}:2380\n"
        settings += f"DKV_LISTEN_CLIENT_ADDRESS={host.ip}:3000\n"
        host.write("/etc/dkv/env", settings)
        members = [f"{member.name}.cert" for member in self._hosts]
        for name in ("trust", "server.cert", "server.key", f"{host.name}.key", *members):
            shutil.copy(self._certs / name, host.localise("/etc/dkv"))

    def _token_for_high_lease_ids(self) -> str:
        """Find a token with which all members draw lease ids from 2**62, as etcd's default does.

        A member's id is the first 8 bytes of the SHA-1 of its peer URL and the token. Its lease ids
        begin with the last two of those bytes.
        """
        return next(
            token
            for token in map(str, count())
            if all(sha1((h.peer_url + token).encode()).digest()[6] & 0x40 for h in self._hosts)
        )
