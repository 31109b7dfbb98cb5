"""Runs the commands of installation.md and restore.md on four hosts and a workstation.

    python -m tests.system.installation.hosts DIRECTORY

Each host is a `Machine` with its own network namespace. On the workstation, scripts stand in for
`make`, `ssh` and `scp`.

The module must run in a sandbox (`tests.support.processes.namespaces`), which cleans up after it.
"""

import re
import sys
from pathlib import Path

from tests.support.processes.machine import Machine, Step, read_steps
from tests.support.processes.network import run_privileged
from tests.support.waiting import wait_until

HOSTS = ("n1", "n2", "n3", "n4")
WAIT_TIMEOUT_S = 60
REPOSITORY = "var/lib/dkv-backup"

# `remote root@HOST PATH` prints where a host's path is. The guide uses `ssh` only for `mkdir -p`.
_WORKSTATION_SCRIPTS = {
    "make": "mkdir dist; touch dist/dkv.whl; python3 -m venv",
    "remote": "case $2 in /*) echo $HOSTS/${1#root@}$2;; *) echo $HOSTS/${1#root@}/root/$2;; esac",
    "ssh": 'to=$1; [ "$2 $3" = "mkdir -p" ]; shift 3; for p; do mkdir -p $(remote $to $p); done',
    "scp": "for to; do :; done\n"
    'while [ $# -gt 1 ]; do cp "$1" $(remote ${to%%:*} ${to#*:})/; shift; done',
}


def _create_network() -> None:
    Path("/run/netns").mkdir(parents=True, exist_ok=True)
    run_privileged("mount", "-t", "tmpfs", "none", "/run/netns")
    commands = [
        "link set lo up",
        "link add bridge0 type bridge",
        "address add 10.0.0.100/24 dev bridge0",
        "link set bridge0 up",
    ]
    for number, host in enumerate(HOSTS, 1):
        commands += [
            f"netns add {host}",
            f"link add to-{host} type veth peer name eth0 netns {host}",
            f"link set to-{host} master bridge0 up",
            f"-n {host} address add 10.0.0.{number}/24 dev eth0",
            f"-n {host} link set eth0 up",
            f"-n {host} link set lo up",
        ]
    for command in commands:
        run_privileged("ip", *command.split())


class Site:
    """The machines of the guides."""

    def __init__(self, directory: Path) -> None:
        run_privileged("mount", "-t", "tmpfs", "none", str(directory))
        _create_network()
        self.hosts = {n: Machine(directory / n, ("ip", "netns", "exec", n)) for n in HOSTS}
        self.initial_members = [self.hosts[name] for name in HOSTS[:3]]
        self.workstation = Machine(directory / "workstation")
        self.workstation.profile = f"export HOSTS={directory} BACKUP={directory}/n1/{REPOSITORY}\n"
        for name, script in _WORKSTATION_SCRIPTS.items():
            self.workstation.write_script(f"/opt/bin/{name}", script)
        self.workstation.run("mkdir docs; cp -r /opt/source/docs/systemd docs")

    def run(self, *steps: Step) -> None:
        for step in steps:
            machines = {
                "On the workstation": [self.workstation],
                "On every member": list(self.hosts.values()),
                "On every initial member": self.initial_members,
            }.get(step.place) or [self.hosts[n] for n in re.split(", | and ", step.place[3:])]
            for machine in machines:
                # `--lock` prompts for a passphrase, which needs a terminal.
                machine.run(step.commands.replace(" --lock", ""))

    def wait_for_log(self, text: str, hosts: list[Machine]) -> None:
        def logs() -> list[str]:
            return [host.log(f"dkv@{host.name}") for host in hosts]

        try:
            wait_until(lambda: all(text in log for log in logs()), text, timeout_s=WAIT_TIMEOUT_S)
        finally:
            print(*logs(), sep="\n")

    def put_and_back_up(self, value: str) -> None:
        self.workstation.run(f"dkvctl put greeting {value}")
        export = 'dkvctl backup export "$BACKUP" greeting --identity certs/backup.identity'
        wait_until(
            lambda: value in self.workstation.attempt(export).stdout,
            "the write is backed up",
            timeout_s=WAIT_TIMEOUT_S,
            interval_s=1,
        )


def install(site: Site) -> None:
    for step in read_steps("operations/installation.md"):
        if step.place == "On each host, replacing n1 with its name":
            for host in site.initial_members:
                host.run(step.commands.replace("n1", host.name))
            site.wait_for_log(" ready: ", site.initial_members)
        elif step.place == "On n1, with the node stopped":
            site.hosts["n1"].run(f"systemctl stop dkv@n1\n{step.commands}systemctl restart dkv@n1")
        else:
            site.run(step)


def drill(site: Site, start: Step, check: Step, clean_up: Step) -> None:
    site.put_and_back_up("before-drill")
    with site.workstation.second_terminal(start.commands):
        wait_until(
            lambda: "greeting" in site.workstation.attempt(check.commands).stdout,
            "the drill's cluster has the key",
            timeout_s=WAIT_TIMEOUT_S,
            interval_s=1,
        )
    site.run(clean_up)


def restore(site: Site) -> None:
    """Run a drill, and then restore from each kind of source, with a write before each restore."""
    steps = read_steps("operations/restore.md")
    disable, stop, from_repository, from_snapshot, from_survivors, start, check, *rest = steps
    workstation = site.workstation
    n1, n2, n3 = site.initial_members

    drill(site, *rest)
    site.put_and_back_up("after-drill")
    site.run(disable, stop)
    # The files are missing, so dkv does not even run. The operator starts the nodes regardless.
    assert n1.attempt(from_repository.commands).returncode != 0
    site.run(start)
    site.wait_for_log(" joining: ", [n1, n2, n3])
    assert workstation.attempt("dkvctl list --consistency serializable").returncode != 0

    workstation.run("scp certs/backup.identity docs/systemd/dkv-backup.env root@n1:")
    n1.run(stop.commands + from_repository.commands + start.commands)
    site.run(check)
    assert workstation.run("dkvctl get greeting").strip() == "after-drill"

    workstation.run("dkvctl put greeting saved; dkvctl snapshot save backup.dkv")
    workstation.run("dkvctl put greeting lost; scp backup.dkv root@n1:")
    site.run(disable, stop, from_snapshot, start, check)
    assert workstation.run("dkvctl get greeting").strip() == "saved"

    workstation.run("dkvctl put greeting survived; dkvctl check hash")
    site.run(disable, stop)
    survivor = max(n3.root.glob("var/lib/dkv/n3.old-*"))
    n1.run(f"mkdir /var/lib/dkv/survivors; cp -r {survivor} /var/lib/dkv/survivors")
    site.run(from_survivors, start, check)
    assert workstation.run("dkvctl get greeting").strip() == "survived"
    assert not n1.run("find /var/lib/dkv -user root")


def main() -> None:
    site = Site(Path(sys.argv[1]))
    install(site)
    restore(site)


if __name__ == "__main__":
    main()
