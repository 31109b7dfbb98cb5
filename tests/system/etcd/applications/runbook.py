"""Executes docs/migrating-from-etcd.md on three simulated hosts.

A host is a `Machine` with a loopback address, so that applications outside can reach it. Only the
addresses in the runbook's commands are replaced.
"""

import shutil
from hashlib import sha1
from itertools import count
from pathlib import Path
from secrets import randbelow

import pytest

from tests.support.certificates.x509_authority import ExternalAuthority
from tests.support.etcd.clients import GrpcClient
from tests.support.etcd.ports import CertFiles
from tests.support.etcd.programs import require_etcd
from tests.support.processes.cluster import make_certificates
from tests.support.processes.machine import Machine, Step, machine_skip_reason, read_steps
from tests.support.project.markdown import ROOT

MOVES = ("Move from etcd to dkv", "Move back to etcd")
_ETCD_PROGRAMS = ("etcd", "etcdctl", "etcdutl")
_ETCD_UNIT = """[Service]
User=etcd
EnvironmentFile=/etc/default/etcd
ExecStart=/opt/bin/etcd
WorkingDirectory=/
StateDirectory=etcd
StateDirectoryMode=0700
UMask=0077
"""


class _Host(Machine):
    def __init__(self, root: Path, ip: str) -> None:
        super().__init__(root, programs=_ETCD_PROGRAMS)
        self.ip = ip
        self.peer_url = f"https://{ip}:2380"
        self.profile += f"HOST={ip}\n"


class Runbook:
    """The deployment that the runbook assumes: etcd with client certificates, and dkv installed.

    Attributes:
        hosts: The members n1 to n3. n1 also serves as the workstation.
        authority: etcd's CA.
        addresses: Where applications connect, whichever store is running.
    """

    def __init__(self, directory: Path) -> None:
        require_etcd(*_ETCD_PROGRAMS)
        if reason := machine_skip_reason():
            pytest.skip(reason)
        # A random subnet lets concurrent tests use the runbook's port numbers.
        self._subnet = f"127.{1 + randbelow(250)}.{randbelow(250)}."
        self.hosts = [_Host(directory / f"n{n}", f"{self._subnet}{n}") for n in (1, 2, 3)]
        # A shared directory stands in for copying a snapshot to the other members.
        for host in self.hosts[1:]:
            host.profile += f"mount --bind {directory}/n1/var/backups /var/backups\n"
        self._certs = directory / "n1/root/certs"
        make_certificates(self._certs, [host.name for host in self.hosts], 10)
        self.authority = ExternalAuthority(directory, "etcd-ca")
        self.addresses = [f"{host.ip}:2379" for host in self.hosts]

    def prepare(self) -> None:
        """Start etcd, and configure dkv as the runbook says."""
        for host in self.hosts:
            self._install_etcd(host)
            self._install_dkv(host)
            host.run("systemctl enable --now etcd")
        self.follow("Prepare the migration")

    def steps(self, section: str) -> list[Step]:
        return [
            step._replace(commands=self._localise(step.commands))
            for step in read_steps("migrating-from-etcd.md")
            if step.heading == section
        ]

    def run(self, *steps: Step) -> None:
        for step in steps:
            for host in self._hosts_of(step):
                if step.place == "In every shell":
                    host.profile += step.commands
                else:
                    host.run(step.commands)

    def fails(self, step: Step) -> bool:
        """Run a step, and return whether it failed on all of its hosts."""
        return 0 not in [host.attempt(step.commands).returncode for host in self._hosts_of(step)]

    def follow(self, section: str, after_first_step: str = "") -> None:
        """Run a section's commands, and wait until all members serve applications.

        `after_first_step` is a script to run on n1 once the applications have been cut off.
        """
        first, *rest = self.steps(section)
        self.run(first, Step(section, "On n1", after_first_step), *rest)
        for host in self.hosts:
            host.run(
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
        for host in self.hosts:
            host.close()

    def _hosts_of(self, step: Step) -> list[_Host]:
        if step.place in ("On n1", "On the workstation"):
            return self.hosts[:1]
        assert step.place in ("On every member", "In every shell")
        return self.hosts

    def _localise(self, text: str) -> str:
        return text.replace("10.0.0.", self._subnet)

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
            "INITIAL_CLUSTER": ",".join(f"{peer.name}={peer.peer_url}" for peer in self.hosts),
            "INITIAL_CLUSTER_TOKEN": self._token_for_high_lease_ids(),
            "CLIENT_CERT_AUTH": "true",
        }
        for setting, name, source in (
            ("CERT_FILE", "server.crt", cert),
            ("KEY_FILE", "server.key", key),
            ("TRUSTED_CA_FILE", "ca.crt", self.authority.file),
        ):
            path = f"/etc/etcd/{name}"
            host.write(path, source.read_text(), 0o600)
            settings |= {setting: path, f"PEER_{setting}": path}
        lines = "".join(f"ETCD_{name}={value}\n" for name, value in settings.items())
        host.write("/etc/default/etcd", lines)
        host.write("/etc/systemd/system/etcd.service", _ETCD_UNIT)
        host.run("id etcd || useradd --system etcd; chown -R etcd /etc/etcd")

    def _install_dkv(self, host: _Host) -> None:
        settings = self._localise((ROOT / "docs/systemd/dkv.env").read_text())
        settings += f"DKV_LISTEN_PEER_ADDRESS={host.ip}:2380\n"
        settings += f"DKV_LISTEN_CLIENT_ADDRESS={host.ip}:3000\n"
        host.write("/root/dkv/dkv.env", settings)
        host.run("mkdir /etc/dkv; cp /opt/source/docs/systemd/dkv@.service dkv")
        members = [f"{member.name}.cert" for member in self.hosts]
        for name in ("trust", "server.cert", "server.key", f"{host.name}.key", *members):
            shutil.copy(self._certs / name, host.root / "etc/dkv")
        steps = read_steps("operations/installation.md")
        [install] = [step for step in steps if step.heading == "3. Install the systemd service"]
        host.run(install.commands)

    def _token_for_high_lease_ids(self) -> str:
        """Find a token with which all members draw lease ids from 2**62, as etcd's default does.

        A member's id is the first 8 bytes of the SHA-1 of its peer URL and the token. Its lease ids
        begin with the last two of those bytes.
        """
        return next(
            token
            for token in map(str, count())
            if all(sha1((h.peer_url + token).encode()).digest()[6] & 0x40 for h in self.hosts)
        )
