"""Follows "Move from an earlier version" in the changelog on three hosts and a workstation.

The current version stands in for the old cluster. A snapshot of the old version replaces its own.
"""

from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.support.backup.version_0_5 import read_file
from tests.support.compatibility.releases import RELEASES
from tests.support.processes.machine import Machine, Step, machine_skip_reason, read_steps
from tests.support.processes.ports import free_ports

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]

HOSTS = ("n1", "n2", "n3")
# `remote root@HOST PATH` prints where a host's path is. The commands that the guides run with `ssh`
# consist of a program, one option and paths.
_WORKSTATION_SCRIPTS = {
    "make": "mkdir -p dist; touch dist/dkv.whl; python3 -m venv",
    "remote": "case $2 in /*) echo $HOSTS/${1#root@}$2;; *) echo $HOSTS/${1#root@}/root/$2;; esac",
    "ssh": 'to=$1 command="$2 $3"; shift 3; $command $(for path; do remote $to $path; done)',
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
        named = [machine for machine in machines if machine.name in step.place]
        selected = machines[1:] if step.place.startswith("On every") else named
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


def move(machines: list[Machine], snapshot: bytes, *, new_certificates: bool) -> None:
    save, create_certificates = read_steps("../CHANGELOG.md")
    stop, _, _, restore_snapshot, start, check = (
        step for step in read_steps("operations/restore.md") if step.heading[0].isdigit()
    )
    run_steps(machines, save)
    [copy] = machines[1].root.glob("root/*.dkv")
    copy.write_bytes(snapshot)
    for host in machines[1:]:
        host.run("systemctl stop dkv@$NAME")
    if new_certificates:
        run_steps(machines, create_certificates)
    run_steps(machines, stop, restore_snapshot, start, check)


def assert_grants_apply(workstation: Machine, endpoint: str) -> None:
    """In both snapshots, `web` has a grant to write web/, and none for app/."""
    as_web = f"dkvctl --endpoint {endpoint} --bundle web.dkvkey"
    workstation.run(f"{as_web} put web/x moved")
    assert "denied" in workstation.attempt(f"{as_web} -o json put app/x moved").stdout


def test_move_from_rc1_keeps_keys_grants_and_bundles(machines: list[Machine]) -> None:
    workstation = machines[0]
    endpoint = start_old_cluster(machines)
    workstation.run("dkvctl certs client web --bundle web.dkvkey")
    move(machines, (RELEASES / "1.0.0rc1/backup.dkv").read_bytes(), new_certificates=False)

    assert workstation.run("dkvctl get key/0").strip() == "value 0"
    assert_grants_apply(workstation, endpoint)


def test_move_from_0_5_keeps_keys_and_grants(machines: list[Machine]) -> None:
    workstation = machines[0]
    endpoint = start_old_cluster(machines)
    move(machines, read_file("format-4.dkv"), new_certificates=True)

    assert int(workstation.run("dkvctl list --count-only")) > 1
    workstation.run("dkvctl certs client web --bundle web.dkvkey")
    assert_grants_apply(workstation, endpoint)
