"""Runs the commands of docs/operations/installation.md on four simulated hosts.

    python -m tests.system.installation.hosts DIRECTORY

Each host has its own network namespace, /etc, /opt, /var/lib and /root. Shell scripts stand in for
`make`, `ssh` and `scp` on the operator's workstation, and for `python3`, `pip` and `systemctl` on
the hosts. The "installed" dkv runs from this source tree.

The module must run in a sandbox (`tests.support.processes.namespaces`), which cleans up after it.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

import zmq

from tests.support.processes.network import run_privileged
from tests.support.waiting import wait_until

ROOT = Path(__file__).parents[3]
PAGE = ROOT / "docs" / "operations" / "installation.md"
HOSTS = ("n1", "n2", "n3", "n4")
WAIT_TIMEOUT_S = 60

# `enter HOST COMMAND...` runs a command in the network and file system of a host.
_ENTER_SCRIPT = """#!/bin/sh
n=$1; shift
exec ip netns exec $n unshare --mount sh -c '
    for dir in etc opt var/lib root; do mount --bind {work_dir}/hosts/'$n'/$dir /$dir; done
    mount --bind {work_dir}/python /opt/python; mount --bind {root} /opt/source
    cd /root; PATH={work_dir}/host-bin:$PATH; exec "$@"' sh "$@"
"""
_ENTRY_POINT_SCRIPT = """#!/bin/sh
export PYTHONPATH={source}:{source}/actors:{source}/cli:{site} PYTHONDONTWRITEBYTECODE=1
exec {python} -m dkv_cli.{module} "$@"
"""
_WORKSTATION_STUBS = {
    "make": "mkdir dist; touch dist/dkv.whl",
    "ssh": 'n=${1#root@}; shift; exec {work_dir}/bin/enter $n "$@"',
    "scp": """for to; do :; done; n=${to%%:*}; n=${n#root@}
while [ $# -gt 1 ]; do
    {work_dir}/bin/enter $n install -m $(stat -c %a "$1") "$PWD/$1" "${to#*:}/"; shift
done""",
}
_HOST_STUBS = {
    "python3": "mkdir -p /opt/dkv/bin; cp {work_dir}/program/* /opt/dkv/bin",
    "systemctl": "cd /opt/source; PYTHONPATH={site} PYTHONDONTWRITEBYTECODE=1 exec "
    '{python} -m tests.system.installation.systemd_unit {work_dir} "$@"',
}


def parse_code_blocks(text: str) -> list[tuple[str, str]]:
    """Return the code blocks that start with "# On LOCATION", as (location, commands) pairs."""
    return re.findall(r"^```sh\n# On (.*?)\n(.*?)^```", text, re.MULTILINE | re.DOTALL)


class Hosts:
    def __init__(self, work_dir: Path) -> None:
        self.work_dir = work_dir
        run_privileged("mount", "-t", "tmpfs", "none", str(work_dir))
        site_packages = str(Path(zmq.__file__).parents[1])
        version = f"python{sys.version_info.major}.{sys.version_info.minor}"
        self._placeholders = {
            "work_dir": str(work_dir),
            "root": str(ROOT),
            "python": f"/opt/python/bin/{version}",
        }
        self._placeholders["site"] = f"/opt/{version}-packages"
        self._create_file_systems(site_packages)
        self._create_network()

    def _write_script(self, path: str, text: str, **overrides: str) -> None:
        for name, value in (self._placeholders | overrides).items():
            text = text.replace("{" + name + "}", value)
        file = self.work_dir / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        file.chmod(0o755)

    def _create_file_systems(self, site_packages: str) -> None:
        work_dir = self.work_dir
        host_site_packages = self._placeholders["site"]
        for name in HOSTS:
            for subdirectory in (
                "opt/python",
                "opt/source",
                host_site_packages.removeprefix("/"),
                "var/lib",
                "root",
            ):
                (work_dir / "hosts" / name / subdirectory).mkdir(parents=True)
            run_privileged("cp", "-a", "/etc", str(work_dir / "hosts" / name))
        (work_dir / "python").mkdir()
        run_privileged("mount", "--bind", sys.base_prefix, str(work_dir / "python"))
        mounts = f"mount --bind {work_dir}/site {host_site_packages};"
        (work_dir / "site").mkdir()
        run_privileged("mount", "--bind", site_packages, str(work_dir / "site"))
        self._write_script(
            "bin/enter", _ENTER_SCRIPT.replace("    cd /root;", f"    {mounts} cd /root;")
        )
        for module, name in (("node.main", "dkv"), ("ctl.main", "dkvctl")):
            self._write_script(
                f"program/{name}",
                _ENTRY_POINT_SCRIPT,
                module=module,
                source="/opt/source",
                site=host_site_packages,
            )
            workstation_paths = {
                "source": str(ROOT),
                "site": site_packages,
                "python": sys.executable,
            }
            self._write_script(
                f"bin/{name}", _ENTRY_POINT_SCRIPT, module=module, **workstation_paths
            )
        self._write_script("program/pip", "#!/bin/sh\n")
        for directory, commands in (("bin", _WORKSTATION_STUBS), ("host-bin", _HOST_STUBS)):
            for name, text in commands.items():
                self._write_script(f"{directory}/{name}", f"#!/bin/sh\nset -e\n{text}\n")
        (work_dir / "home" / "docs").mkdir(parents=True)
        run_privileged("cp", "-r", str(ROOT / "docs" / "systemd"), str(work_dir / "home" / "docs"))

    @staticmethod
    def _create_network() -> None:
        Path("/run/netns").mkdir(parents=True, exist_ok=True)
        run_privileged("mount", "-t", "tmpfs", "none", "/run/netns")
        run_privileged("ip", "link", "set", "lo", "up")
        run_privileged("ip", "link", "add", "bridge0", "type", "bridge")
        run_privileged("ip", "address", "add", "10.0.0.100/24", "dev", "bridge0")
        run_privileged("ip", "link", "set", "bridge0", "up")
        for i, host in enumerate(HOSTS, 1):
            run_privileged("ip", "netns", "add", host)
            run_privileged(
                "ip",
                "link",
                "add",
                f"to-{host}",
                "type",
                "veth",
                "peer",
                "name",
                "eth0",
                "netns",
                host,
            )
            run_privileged("ip", "link", "set", f"to-{host}", "master", "bridge0", "up")
            run_privileged("ip", "-n", host, "address", "add", f"10.0.0.{i}/24", "dev", "eth0")
            run_privileged("ip", "-n", host, "link", "set", "eth0", "up")
            run_privileged("ip", "-n", host, "link", "set", "lo", "up")

    def execute(self, location: str, commands: str) -> None:
        """Run commands on the workstation or on a host, and raise an error if any command fails."""
        print(f"== {location}\n{commands}", flush=True)
        home = str(self.work_dir / "home")
        path = (
            f"{self.work_dir}/bin:{os.environ['PATH']}"
            if location == "workstation"
            else os.environ["PATH"]
        )
        enter = [] if location == "workstation" else [f"{self.work_dir}/bin/enter", location]
        env = {k: v for k, v in os.environ.items() if not k.startswith(("DKV", "XDG"))}
        env |= {"PATH": path, "HOME": home}
        subprocess.run([*enter, "sh", "-ec", commands], check=True, cwd=home, env=env)

    def wait_serving(self, name: str) -> None:
        log_path = self.work_dir / f"dkv@{name}.log"
        try:
            wait_until(
                lambda: " ready: " in log_path.read_text(),
                f"{name} serves clients",
                timeout_s=WAIT_TIMEOUT_S,
            )
        except AssertionError as error:
            error.add_note(log_path.read_text())
            raise


def restore_cluster(hosts: Hosts, script: str) -> None:
    """Destroy all data once it is backed up, and run the guide's restore script on each host."""
    repository = hosts.work_dir / "hosts/n1/var/lib/dkv-backup"
    wait_until(
        lambda: any(repository.glob("*/*snapshot*.age")),
        "a backup exists",
        timeout_s=WAIT_TIMEOUT_S,
    )
    hosts.execute("n1", "systemctl stop dkv-backup")
    for name in HOSTS:
        hosts.execute(name, f"systemctl stop dkv@{name}; rm -r /var/lib/dkv")
        (hosts.work_dir / f"dkv@{name}.log").unlink()
    files = "certs/backup.identity docs/systemd/dkv-backup.env"
    for name in HOSTS[:3]:
        hosts.execute("workstation", f"scp {files} root@{name}:dkv")
        if name != "n1":
            hosts.execute(name, f"cp -a {repository} /var/lib")  # Stands in for remote storage.
        hosts.execute(name, f"SALT={'5a' * 16}\n{script.replace('n1', name)}")
    for name in HOSTS[:3]:
        hosts.wait_serving(name)
    hosts.execute("workstation", 'echo "restored: $(dkvctl get greeting)"')


def follow_guide(work_dir: Path) -> None:
    hosts = Hosts(work_dir)
    for location, commands in parse_code_blocks(PAGE.read_text()):
        # `--lock` prompts for a passphrase, which needs a terminal.
        script = commands.replace(" --lock", "")
        if location == "the workstation":
            hosts.execute("workstation", script)
        elif location == "each host, replacing n1 with its name":
            for name in HOSTS[:3]:
                hosts.execute(name, script.replace("n1", name))
            for name in HOSTS[:3]:
                hosts.wait_serving(name)
        elif location == "each initial member, replacing n1 with its name":
            restore_cluster(hosts, script)
        elif location == "n1, with the node stopped":
            hosts.execute("n1", "systemctl stop dkv@n1")
            hosts.execute("n1", script)
        else:
            for name in re.split(", | and ", location):
                hosts.execute(name, script)
    data = work_dir / "hosts" / "n1" / "var" / "lib" / "dkv"
    # No command may have left a root-owned file in the data directory.
    assert all(path.stat().st_uid for path in [data, *data.rglob("*")])


if __name__ == "__main__":
    follow_guide(Path(sys.argv[1]))
