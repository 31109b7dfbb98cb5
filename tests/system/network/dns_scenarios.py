"""Clusters whose members know each other by host name, and a name server that the test controls.

    python -m tests.system.network.dns_scenarios SCENE FOLDER

It runs inside an enclosure, which has its own network and /etc/resolv.conf. There is one scene per
fault of name look-ups.
"""

import os
import socket
import struct
import subprocess
import sys
import threading
import time
from pathlib import Path

from dkv.errors import DkvError
from tests.support.privileges import drop_capabilities, privileges
from tests.support.processes.cluster import Cluster
from tests.support.processes.network import run_privileged
from tests.support.processes.ports import free_ports
from tests.support.waiting import wait_until

_TYPES = {1: socket.AF_INET, 28: socket.AF_INET6}


class NameServer(threading.Thread):
    """Answers for the names in `hosts`, after `delay_s` seconds.

    A name without addresses gets no answer at all. Any other name does not exist.
    """

    def __init__(self, directory: Path) -> None:
        super().__init__(daemon=True)
        self.hosts: dict[str, list[str]] = {}
        self.delay_s = 0.0
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.bind(("127.0.0.1", 53))
        (directory / "resolv.conf").write_text("nameserver 127.0.0.1\n")
        (directory / "hosts").write_text("127.0.0.1 localhost\n")
        for name in ("resolv.conf", "hosts"):
            run_privileged("mount", "--bind", str(directory / name), f"/etc/{name}")

    def run(self) -> None:
        while True:
            question, asker = self._socket.recvfrom(512)
            answer = self._answer(question)
            if answer:
                threading.Timer(self.delay_s, self._socket.sendto, (answer, asker)).start()

    def _answer(self, question: bytes) -> bytes:
        """The answer to a question for the addresses of a name (RFC 1035, §4).

        It is empty if there is none.
        """
        labels = []
        place = 12
        while question[place]:
            labels.append(question[place + 1 : place + 1 + question[place]].decode())
            place += 1 + question[place]
        (kind,) = struct.unpack_from(">H", question, place + 1)
        numbers = self.hosts.get(".".join(labels))
        if numbers == []:
            return b""
        family = _TYPES.get(kind)
        packed = [
            socket.inet_pton(family, number)
            for number in numbers or []
            if family is not None and (":" in number) == (kind == 28)
        ]
        flags = 0x8180 if numbers else 0x8183
        head = question[:2] + struct.pack(">5H", flags, 1, len(packed), 0, 0)
        records = (b"\xc0\x0c" + struct.pack(">HHIH", kind, 1, 0, len(x)) + x for x in packed)
        return head + question[12 : place + 5] + b"".join(records)


class NamedCluster(Cluster):
    """A cluster whose nodes know each other as n1.test, n2.test, … at 127.0.0.11, 127.0.0.12, …"""

    def __init__(self, directory: Path, names: NameServer, size: int = 3) -> None:
        super().__init__(directory / "cluster", size, secure=False)
        (directory / "cluster").mkdir()
        self.hosts = {name: f"127.0.0.1{name[1:]}" for name in self.names}
        names.hosts |= {f"{name}.test": [number] for name, number in self.hosts.items()}

    def _pairs(self, ports: dict[str, int]) -> str:
        return ",".join(f"{name}={name}.test:{port}" for name, port in ports.items())


def dkvctl(*words: str, timeout: float = 30) -> "subprocess.CompletedProcess[str]":
    line = [sys.executable, "-m", "dkv_cli.ctl.main", "--insecure", *words]
    return subprocess.run(line, capture_output=True, text=True, timeout=timeout, check=False)


# == scenes ======================================================================================
def silent(directory: Path, names: NameServer) -> None:
    """One member dies, and the name server no longer answers for its name.

    The others go on, report it, and stop without delay. A client with such an endpoint uses the
    others.
    """
    with NamedCluster(directory, names) as cluster:
        cluster.start()
        cluster.wait_serving()
        names.hosts["n3.test"] = names.hosts["gone.test"] = []
        cluster.kill("n3")
        with cluster.client("n1", "n2", timeout=5) as kv:
            for n in range(20):  # for two seconds, while each look-up is under way
                kv.put("k", str(n))
                time.sleep(0.1)
            kv.execute("member_add", name="n4", peer_address="gone.test:2380", learner=True)
            term = kv.members()["term"]
            for n in range(20):
                kv.put("k", str(n))
                time.sleep(0.1)
            assert kv.members()["term"] == term, "a name that is not answered for cost a leader"
        leader = cluster.leader()
        wait_until(
            lambda: "n3.test cannot be looked up" in cluster.read_log(leader), "a line on it"
        )
        with cluster.client(leader) as kv:
            assert "n3.test" in kv.status()["node"]["unreachable"]["n3"]
        endpoint = f"--endpoint=gone.test:3000,{cluster.endpoints('n1')[0]}"
        began = time.monotonic()
        found = dkvctl("--pin", endpoint, "get", "k")
        assert (found.returncode, found.stdout) == (0, "19"), found
        assert time.monotonic() - began < 8, "the end of the program waited for a look-up"
        began = time.monotonic()
        assert cluster.stop("n1", "n2") == {"n1": 0, "n2": 0}
        assert time.monotonic() - began < 8, "a stop waited for a look-up"


def moved(directory: Path, names: NameServer) -> None:
    """Containers that are made anew have other addresses under their old names."""
    with NamedCluster(directory, names) as cluster:
        cluster.start()
        cluster.wait_serving()
        with cluster.client("n1", timeout=5) as kv:
            kv.put("k", "v")
        for name in cluster.names:
            cluster.kill(name)
            cluster.hosts[name] = f"127.0.0.2{name[1:]}"
            names.hosts[f"{name}.test"] = [cluster.hosts[name]]
            cluster.start(name)
            cluster.wait_serving()
        assert "n2.test" not in cluster.read_log("n1").rpartition(" open: ")[2]


def slow(directory: Path, names: NameServer) -> None:
    """A name server that takes a second, or that learns a name late, only delays the start."""
    names.delay_s = 1.0
    with NamedCluster(directory, names) as cluster:
        known = names.hosts.pop("n3.test")
        cluster.start()
        time.sleep(4)
        names.hosts["n3.test"] = known
        cluster.wait_serving()


def remembered(directory: Path, names: NameServer) -> None:
    """A node that starts while no name is answered for uses the last known addresses."""
    with NamedCluster(directory, names) as cluster:
        cluster.start()
        cluster.wait_serving()
        cluster.stop("n2")
        names.hosts = {name: [] for name in names.hosts}
        cluster.start("n2")
        cluster.wait_serving("n2")


def families(directory: Path, names: NameServer) -> None:
    """A node is reached by names with IPv4, IPv6 or both, on whichever address it listens."""
    run_privileged("ip", "address", "add", "fd00::1/128", "dev", "lo")
    names.hosts |= {"six.test": ["fd00::1"], "both.test": ["127.0.0.1", "fd00::1"]}
    everywhere = ["[fd00::1]", "six.test", "both.test"]
    wanted = {
        "[fd00::1]": everywhere,
        "": [*everywhere, "127.0.0.1", "localhost", "[::1]"],
        "[::]": [*everywhere, "127.0.0.1"],
        "six.test": everywhere,
        "both.test": [*everywhere, "127.0.0.1"],
        "127.0.0.1": ["both.test", "localhost"],
    }
    with Cluster(directory / "cluster", 1, secure=False) as cluster:
        (directory / "cluster").mkdir()
        port = cluster.client_ports["n1"]
        scraped = free_ports(1)[0]
        for listen, found_at in wanted.items():
            cluster.start(
                listen_client_address=f"{listen}:{port}",
                listen_peer_address=f"{listen}:{cluster.peer_ports['n1']}",
                metrics_address=f"{listen}:{scraped}",
            )
            for host in found_at:
                found = dkvctl("--pin", f"--endpoint={host}:{port}", "--timeout=9", "put", "k", "v")
                assert found.returncode == 0, (listen, host, found)
            socket.create_connection((found_at[0].strip("[]"), scraped), 5).close()
            assert cluster.stop() == {"n1": 0}


_NO_IPV6 = """
#include <dlfcn.h>
#include <errno.h>
#include <sys/socket.h>
int socket(int family, int type, int protocol) {
    static int (*real)(int, int, int);
    if (!real) real = dlsym(RTLD_NEXT, "socket");
    if (family != AF_INET6) return real(family, type, protocol);
    errno = EAFNOSUPPORT;
    return -1;
}
"""


def without_ipv6(directory: Path, names: NameServer) -> None:
    """Nodes work without an IPv6 address, and on a kernel without IPv6 (`ipv6.disable=1`)."""
    names.hosts["both.test"] = ["fd00::1", "127.0.0.1"]
    with privileges():
        Path("/proc/sys/net/ipv6/conf/all/disable_ipv6").write_text("1")
    (directory / "no_ipv6.c").write_text("#define _GNU_SOURCE" + _NO_IPV6)
    library = str(directory / "no_ipv6.so")
    run_privileged("cc", "-shared", "-fPIC", "-o", library, str(directory / "no_ipv6.c"), "-ldl")
    with Cluster(directory / "cluster", 1, secure=False) as cluster:
        (directory / "cluster").mkdir()
        port = cluster.client_ports["n1"]
        for preload in ("", library):
            os.environ["LD_PRELOAD"] = preload
            cluster.start(
                listen_client_address=f":{port}",
                listen_peer_address=f":{cluster.peer_ports['n1']}",
                metrics_address=f":{free_ports(1)[0]}",
            )
            for host in ("127.0.0.1", "both.test"):
                found = dkvctl("--pin", f"--endpoint={host}:{port}", "--timeout=9", "put", "k", "v")
                assert found.returncode == 0, (preload, host, found)
            assert cluster.stop() == {"n1": 0}


def main() -> None:
    scene = sys.argv[1]
    directory = Path(sys.argv[2])
    run_privileged("ip", "link", "set", "lo", "up")
    names = NameServer(directory)
    drop_capabilities()
    names.start()
    try:
        globals()[scene](directory, names)
    except (AssertionError, DkvError):
        for file in sorted((directory / "cluster").glob("*.out")):
            print(f"== {file.name}\n{file.read_text()}", file=sys.stderr)
        raise


if __name__ == "__main__":
    main()
