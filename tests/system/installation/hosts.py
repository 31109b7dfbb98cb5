"""Follows docs/operations/install.md literally, on four hosts in namespaces.

    python -m tests.system.installation.hosts FOLDER

Each host has its own network, /etc, /opt, /var/lib and /root. There are stand-ins for missing
programs: `ssh` and `scp` (into a host), `systemctl` (tests/system/installation/systemd_unit.py), `make wheel`, and
on the hosts `python3` and `pip` (dkv comes from this tree). It runs inside an enclosure, which ends
all processes.
"""

import os
import subprocess
import sys
import time
from pathlib import Path

from tests.support.processes.network import run_privileged

ROOT = Path(__file__).parents[3]
PAGE = ROOT / "docs" / "operations" / "install.md"
HOSTS = ("n1", "n2", "n3", "n4")
WAIT_TIMEOUT_S = 60

_ENTER = """#!/bin/sh
n=$1; shift
exec ip netns exec $n unshare --mount sh -c '
    for at in etc opt var/lib root; do mount --bind {run}/hosts/'$n'/$at /$at; done
    mount --bind {run}/python /opt/python; mount --bind {root} /opt/source
    cd /root; PATH={run}/host-bin:$PATH; exec "$@"' sh "$@"
"""
_PROGRAM = """#!/bin/sh
export PYTHONPATH={source}:{source}/actors:{source}/cli:{site} PYTHONDONTWRITEBYTECODE=1
exec {python} -m dkv_cli.{module} "$@"
"""
_HOME = {
    "make": "mkdir dist; touch dist/dkv.whl",
    "ssh": 'n=${1#root@}; shift; exec {run}/bin/enter $n "$@"',
    "scp": """for to; do :; done; n=${to%%:*}; n=${n#root@}
while [ $# -gt 1 ]; do
    {run}/bin/enter $n install -m $(stat -c %a "$1") "$PWD/$1" "${to#*:}/"; shift
done""",
}
_HOST = {
    "python3": "mkdir -p /opt/dkv/bin; cp {run}/program/* /opt/dkv/bin",
    "systemctl": "cd /opt/source; PYTHONPATH={site} PYTHONDONTWRITEBYTECODE=1 exec "
    '{python} -m tests.system.installation.systemd_unit {run} "$@"',
}


def blocks(text: str) -> list[tuple[str, str]]:
    """The commands under `## Three hosts`, each with the place where it is typed (`# on …`)."""
    found: list[tuple[str, str]] = []
    for part in text.split("\n## Three hosts\n")[1].split("\n## ")[0].split("\n\n"):
        where, _, commands = part.partition("\n")
        if where.startswith("    # "):
            found.append((where[6:], commands))
    return found


class Hosts:
    def __init__(self, run: Path) -> None:
        self.run = run
        run_privileged("mount", "-t", "tmpfs", "none", str(run))
        site = next(p for p in sys.path if p.endswith("site-packages"))
        version = f"python{sys.version_info.major}.{sys.version_info.minor}"
        self.message = {"run": str(run), "root": str(ROOT), "python": f"/opt/python/bin/{version}"}
        self.message["site"] = f"/opt/{version}-packages"
        self._programs(site)
        self._network()

    def _write(self, path: str, text: str, **more: str) -> None:
        for name, value in (self.message | more).items():
            text = text.replace("{" + name + "}", value)
        file = self.run / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        file.chmod(0o755)

    def _programs(self, site: str) -> None:
        run = self.run
        there = self.message["site"]
        for name in HOSTS:
            for at in ("opt/python", "opt/source", f"{there[1:]}", "var/lib", "root"):
                (run / "hosts" / name / at).mkdir(parents=True)
            run_privileged("cp", "-a", "/etc", str(run / "hosts" / name))
        (run / "python").mkdir()
        run_privileged("mount", "--bind", sys.base_prefix, str(run / "python"))
        mounts = f"mount --bind {run}/site {there};"
        (run / "site").mkdir()
        run_privileged("mount", "--bind", site, str(run / "site"))
        self._write("bin/enter", _ENTER.replace("    cd /root;", f"    {mounts} cd /root;"))
        for module, name in (("node.main", "dkv"), ("ctl.main", "dkvctl")):
            self._write(
                f"program/{name}", _PROGRAM, module=module, source="/opt/source", site=there
            )
            here = {"source": str(ROOT), "site": site, "python": sys.executable}
            self._write(f"bin/{name}", _PROGRAM, module=module, **here)
        self._write("program/pip", "#!/bin/sh\n")
        for directory, commands in (("bin", _HOME), ("host-bin", _HOST)):
            for name, text in commands.items():
                self._write(f"{directory}/{name}", f"#!/bin/sh\nset -e\n{text}\n")
        (run / "home" / "docs").mkdir(parents=True)
        run_privileged("cp", "-r", str(ROOT / "docs" / "systemd"), str(run / "home" / "docs"))

    @staticmethod
    def _network() -> None:
        Path("/run/netns").mkdir(parents=True, exist_ok=True)
        run_privileged("mount", "-t", "tmpfs", "none", "/run/netns")
        run_privileged("ip", "link", "set", "lo", "up")
        run_privileged("ip", "link", "add", "bridge0", "type", "bridge")
        run_privileged("ip", "address", "add", "10.0.0.100/24", "dev", "bridge0")
        run_privileged("ip", "link", "set", "bridge0", "up")
        for i, n in enumerate(HOSTS, 1):
            run_privileged("ip", "netns", "add", n)
            run_privileged(
                "ip", "link", "add", f"to-{n}", "type", "veth", "peer", "name", "eth0", "netns", n
            )
            run_privileged("ip", "link", "set", f"to-{n}", "master", "bridge0", "up")
            run_privileged("ip", "-n", n, "address", "add", f"10.0.0.{i}/24", "dev", "eth0")
            run_privileged("ip", "-n", n, "link", "set", "eth0", "up")
            run_privileged("ip", "-n", n, "link", "set", "lo", "up")

    def type(self, where: str, commands: str) -> None:
        """Run commands on `where`: `home` or a host. The first one that fails raises an error."""
        print(f"== {where}\n{commands}", flush=True)
        home = str(self.run / "home")
        path = f"{self.run}/bin:{os.environ['PATH']}" if where == "home" else os.environ["PATH"]
        enter = [] if where == "home" else [f"{self.run}/bin/enter", where]
        env = {k: v for k, v in os.environ.items() if not k.startswith(("DKV", "XDG"))}
        env |= {"PATH": path, "HOME": home}
        subprocess.run([*enter, "sh", "-ec", commands], check=True, cwd=home, env=env)

    def wait_open(self, name: str) -> None:
        until = time.monotonic() + WAIT_TIMEOUT_S
        lines = self.run / f"{name}.lines"
        while " open: " not in lines.read_text():
            assert time.monotonic() < until, lines.read_text()
            time.sleep(0.05)


def follow(run: Path) -> None:
    hosts = Hosts(run)
    for where, commands in blocks(PAGE.read_text()):
        typed = commands.replace(" --lock", "")  # there is no terminal to ask for a passphrase
        if where == "at home":
            hosts.type("home", typed)
        elif where == "on each: its own name":
            for name in HOSTS[:3]:
                hosts.type(name, typed.replace("n1", name))
            for name in HOSTS[:3]:
                hosts.wait_open(name)
        elif where == "on n1, stopped":
            hosts.type("n1", "systemctl stop dkv@n1")
            hosts.type("n1", typed)
        else:
            for name in where.removeprefix("on ").split():
                hosts.type(name, typed)
    data = run / "hosts" / "n1" / "var" / "lib" / "dkv"
    assert all(path.stat().st_uid for path in [data, *data.rglob("*")])  # nothing belongs to root


if __name__ == "__main__":
    follow(Path(sys.argv[1]))
