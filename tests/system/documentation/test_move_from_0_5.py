"""Runs the commands of "Move from 0.5" in the changelog on three hosts and a workstation.

The current version stands in for the old cluster, and a snapshot that 0.5.0 wrote replaces its own.
"""

from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.support.backup.version_0_5 import read_file
from tests.support.processes.machine import Machine, Step, machine_skip_reason, read_steps
from tests.support.processes.ports import free_ports

HOSTS = ("n1", "n2", "n3")
# `remote root@HOST PATH` prints where a host's path is. The guides use `ssh` only for `mkdir -p`.
_WORKSTATION_SCRIPTS = {
    "make": "mkdir -p dist; touch dist/dkv.whl; python3 -m venv",
    "remote": "case $2 in /*) echo $HOSTS/${1#root@}$2;; *) echo $HOSTS/${1#root@}/root/$2;; esac",
    "ssh": "to=$1; shift 3; for path; do mkdir -p $(remote $to $path); done",
    "scp": "for to; do :; done\n"
    'while [ $# -gt 1 ]; do cp "$1" $(remote ${to%%:*} ${to#*:})/; shift; done',
}


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[list[Machine]]:
    """The workstation, followed by the hosts."""
    if reason := machine_skip_reason():
        pytest.skip(reason)
    with ExitStack() as stack:
        names = ("workstation", *HOSTS)
        machines = [stack.enter_context(closing(Machine(tmp_path / name))) for name in names]
        machines[0].profile = f"export HOSTS={tmp_path}\n"
        for name, script in _WORKSTATION_SCRIPTS.items():
            machines[0].write_script(f"/opt/bin/{name}", script)
        yield machines


def run_steps(machines: list[Machine], *steps: Step) -> None:
    for step in steps:
        selected = [machine for machine in machines if machine.name in step.place]
        assert selected, step
        for machine in selected:
            # `--lock` prompts for a passphrase, which needs a terminal.
            machine.run(step.commands.replace(" --lock", ""))


def start_old_cluster(machines: list[Machine]) -> str:
    """Follow the installation guide with loopback addresses, and return a client endpoint."""
    workstation, *hosts = machines
    ports = free_ports(6)
    members = ",".join(f"{n}=127.0.0.1:{ports[i]}/{ports[i + 3]}" for i, n in enumerate(HOSTS))
    endpoint = f"127.0.0.1:{ports[3]}"
    workstation.run("mkdir docs; cp -r /opt/source/docs/systemd docs")
    workstation.run(f"echo DKV_INITIAL_CLUSTER={members} >> docs/systemd/dkv.env")
    run_steps(machines, *read_steps("operations/installation.md")[:3])
    for host, peer_port, client_port in zip(hosts, ports[:3], ports[3:], strict=True):
        host.run(
            f"echo DKV_LISTEN_PEER_ADDRESS=127.0.0.1:{peer_port} >> /etc/dkv/env\n"
            f"echo DKV_LISTEN_CLIENT_ADDRESS=127.0.0.1:{client_port} >> /etc/dkv/env\n"
            "systemctl enable --now dkv@$NAME"
        )
    workstation.run(
        f"dkvctl context save production --endpoint {endpoint} "
        "--cert certs/admin.cert --key certs/admin.key --cacert certs/trust\n"
        "dkvctl --timeout 5m put greeting hello"
    )
    return endpoint


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_procedure_moves_keys_and_grants(machines: list[Machine]) -> None:
    workstation = machines[0]
    endpoint = start_old_cluster(machines)
    save, *rest = [s for s in read_steps("../CHANGELOG.md") if s.heading == "Move from 0.5"]
    run_steps(machines, save)
    (workstation.root / "root/backup.dkv").write_bytes(read_file("format-4.dkv"))
    run_steps(machines, *rest)

    assert int(workstation.run("dkvctl list --count-only")) > 1
    # In the snapshot, `web` has a grant to write web/, and none for app/.
    as_web = f"dkvctl --endpoint {endpoint} --bundle web-new.dkvkey"
    workstation.run(f"{as_web} put web/x moved")
    assert "denied" in workstation.attempt(f"{as_web} -o json put app/x moved").stdout
