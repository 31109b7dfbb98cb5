"""DNS failure scenarios for clusters that use host names, with a fake name server.

    python -m tests.system.network.dns_scenarios SCENARIO DIRECTORY

The module replaces /etc/resolv.conf, so it must run in its own namespaces, as test_dns.py arranges.
"""

import os
import socket
import struct
import subprocess
import sys
import threading
import time
from pathlib import Path

from dkv._errors import DkvError
from dkv._protocol import ops
from tests.support.host.privileges import drop_capabilities, privileges
from tests.support.processes.cluster import Cluster
from tests.support.processes.network import run_privileged
from tests.support.processes.ports import free_ports
from tests.support.waiting import wait_until

_TYPE_A = 1
_TYPE_AAAA = 28
_FAMILY_BY_TYPE = {_TYPE_A: socket.AF_INET, _TYPE_AAAA: socket.AF_INET6}
_HEADER_BYTES = 12
_FLAGS_NO_ERROR = 0x8180
_FLAGS_NXDOMAIN = 0x8183
# A compression pointer to the name in the question section.
_NAME_POINTER = b"\xc0\x0c"
# An ignored query blocks getaddrinfo for 150 s, which is longer than any timeout in the scenarios.
_RESOLV_CONF = "nameserver 127.0.0.1\noptions timeout:30 attempts:5\n"


class NameServer(threading.Thread):
    """A minimal DNS server.

    Attributes:
        hosts: The IP addresses of each host name. Queries for a name with an empty list are
            ignored, and queries for a missing name get NXDOMAIN.
        delay_s: The delay before each response.
        nxdomain_count: The number of queries for a missing name.
    """

    def __init__(self, directory: Path) -> None:
        super().__init__(daemon=True)
        self.hosts: dict[str, list[str]] = {}
        self.delay_s = 0.0
        self.nxdomain_count = 0
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.bind(("127.0.0.1", 53))
        (directory / "resolv.conf").write_text(_RESOLV_CONF)
        (directory / "hosts").write_text("127.0.0.1 localhost\n")
        for name in ("resolv.conf", "hosts"):
            run_privileged("mount", "--bind", str(directory / name), f"/etc/{name}")

    def run(self) -> None:
        while True:
            query, client_address = self._socket.recvfrom(512)
            response = self._build_response(query)
            if response:
                threading.Timer(
                    self.delay_s, self._socket.sendto, (response, client_address)
                ).start()

    def _build_response(self, query: bytes) -> bytes:
        """Return the response to a query (RFC 1035, section 4), or b"" to ignore the query."""
        labels = []
        offset = _HEADER_BYTES
        while query[offset]:
            labels.append(query[offset + 1 : offset + 1 + query[offset]].decode())
            offset += 1 + query[offset]
        (record_type,) = struct.unpack_from(">H", query, offset + 1)
        ips = self.hosts.get(".".join(labels))
        if ips is None:
            self.nxdomain_count += 1
        elif not ips:
            return b""
        family = _FAMILY_BY_TYPE.get(record_type)
        packed_ips = [
            socket.inet_pton(family, ip)
            for ip in ips or []
            if family is not None and (":" in ip) == (record_type == _TYPE_AAAA)
        ]
        flags = _FLAGS_NO_ERROR if ips else _FLAGS_NXDOMAIN
        header = query[:2] + struct.pack(">5H", flags, 1, len(packed_ips), 0, 0)
        records = (
            _NAME_POINTER + struct.pack(">HHIH", record_type, 1, 0, len(ip)) + ip
            for ip in packed_ips
        )
        return header + query[_HEADER_BYTES : offset + 5] + b"".join(records)


def hostname_cluster(directory: Path, dns: NameServer, size: int = 3) -> Cluster:
    """Return a cluster in which n1 is known as n1.test (127.0.0.11), n2 as n2.test, and so on."""
    cluster = Cluster(directory / "cluster", size, secure=False)
    for name, node in cluster.nodes.items():
        node.host = f"127.0.0.1{name[1:]}"
        node.advertised_host = f"{name}.test"
        dns.hosts[node.advertised_host] = [node.host]
    return cluster


def dkvctl(*args: str, timeout: float = 30) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "dkv_cli.ctl.main", "--insecure", *args]
    return subprocess.run(command, capture_output=True, text=True, timeout=timeout, check=False)


# -- scenarios ------------------------------------------------------------------------------------
def hung_lookups(directory: Path, dns: NameServer) -> None:
    """A member dies, and lookups of its host name hang.

    The other members keep serving, report the problem and can still shut down. A client with such
    an endpoint uses its other endpoints.
    """
    with hostname_cluster(directory, dns) as cluster:
        cluster.start()
        cluster.wait_serving()
        dns.hosts["n3.test"] = []
        dns.hosts["gone.test"] = []
        cluster.kill("n3")
        with cluster.client("n1", "n2") as kv:
            # Keep writing for longer than an election timeout while the lookups hang.
            for n in range(20):
                kv.put("k", str(n))
                time.sleep(0.1)
            kv.execute(ops.MemberAdd(name="n4", peer_address="gone.test:2380", learner=True))
            term = kv.members().term
            for n in range(20):
                kv.put("k", str(n))
                time.sleep(0.1)
            assert kv.members().term == term, "a hung lookup caused an election"
        leader = cluster.leader()
        cluster.wait_for_log(leader, "warning unreachable: ")
        with cluster.client(leader) as kv:
            wait_until(
                lambda: "resolve" in kv.status().node.unreachable_peers.get("n3", ""),
                "the leader reports the hung lookup",
            )
        endpoint = f"--endpoint=gone.test:3000,{cluster.endpoints('n1')[0]}"
        # The lookups are still hanging, so a process that waited for them would not exit.
        # `--pin` makes dkvctl use only the given endpoints, without discovering other members.
        result = dkvctl("--pin", endpoint, "get", "k")
        assert (result.returncode, result.stdout) == (0, "19"), result
        assert cluster.stop("n1", "n2") == {"n1": 0, "n2": 0}


def changed_addresses(directory: Path, dns: NameServer) -> None:
    """Each node restarts with a new IP address under the same name, like a recreated container."""
    with hostname_cluster(directory, dns) as cluster:
        cluster.start()
        cluster.wait_serving()
        with cluster.client("n1") as kv:
            kv.put("k", "v")
        for name in cluster.names:
            cluster.kill(name)
            cluster.nodes[name].host = f"127.0.0.2{name[1:]}"
            dns.hosts[f"{name}.test"] = [cluster.nodes[name].host]
            cluster.start(name)
            cluster.wait_serving()
        assert "n2.test" not in cluster.read_log("n1").rpartition(" ready: ")[2]


def slow_name_server(directory: Path, dns: NameServer) -> None:
    """Slow responses, and a name that is registered late, only delay the startup."""
    dns.delay_s = 1.0
    with hostname_cluster(directory, dns) as cluster:
        n3_ips = dns.hosts.pop("n3.test")
        cluster.start()
        for name in cluster.names:
            cluster.wait_for_log(name, "listening")
        wait_until(lambda: dns.nxdomain_count, "a lookup of n3.test fails")
        dns.hosts["n3.test"] = n3_ips
        cluster.wait_serving()


def restart_during_outage(directory: Path, dns: NameServer) -> None:
    """A node that restarts during a DNS outage uses the IP addresses that it has saved."""
    with hostname_cluster(directory, dns) as cluster:
        cluster.start()
        cluster.wait_serving()
        cluster.stop("n2")
        dns.hosts = {name: [] for name in dns.hosts}
        cluster.start("n2")
        cluster.wait_serving("n2")


def address_families(directory: Path, dns: NameServer) -> None:
    """A node is reachable through IPv4, IPv6 and dual-stack names for each listen address."""
    run_privileged("ip", "address", "add", "fd00::1/128", "dev", "lo")
    dns.hosts |= {"six.test": ["fd00::1"], "both.test": ["127.0.0.1", "fd00::1"]}
    ipv6_hosts = ["[fd00::1]", "six.test", "both.test"]
    hosts_by_listen_address = {
        "[fd00::1]": ipv6_hosts,
        "": [*ipv6_hosts, "127.0.0.1", "localhost", "[::1]"],
        "[::]": [*ipv6_hosts, "127.0.0.1"],
        "six.test": ipv6_hosts,
        "both.test": [*ipv6_hosts, "127.0.0.1"],
        "127.0.0.1": ["both.test", "localhost"],
    }
    with Cluster(directory / "cluster", 1, secure=False) as cluster:
        port = cluster.nodes["n1"].client_port
        metrics_port = free_ports(1)[0]
        for listen, reachable_hosts in hosts_by_listen_address.items():
            cluster.start(
                listen_client_address=f"{listen}:{port}",
                listen_peer_address=f"{listen}:{cluster.nodes['n1'].peer_port}",
                metrics_address=f"{listen}:{metrics_port}",
            )
            for host in reachable_hosts:
                result = dkvctl(
                    "--pin", f"--endpoint={host}:{port}", "--timeout=20s", "put", "k", "v"
                )
                assert result.returncode == 0, (listen, host, result)
            socket.create_connection((reachable_hosts[0].strip("[]"), metrics_port), 5).close()
            assert cluster.stop() == {"n1": 0}


_NO_IPV6_SOURCE = """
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


def without_ipv6(directory: Path, dns: NameServer) -> None:
    """Nodes work without an IPv6 address, and on a kernel without IPv6 (`ipv6.disable=1`)."""
    dns.hosts["both.test"] = ["fd00::1", "127.0.0.1"]
    with privileges():
        Path("/proc/sys/net/ipv6/conf/all/disable_ipv6").write_text("1")
    (directory / "no_ipv6.c").write_text("#define _GNU_SOURCE" + _NO_IPV6_SOURCE)
    library = str(directory / "no_ipv6.so")
    run_privileged("cc", "-shared", "-fPIC", "-o", library, str(directory / "no_ipv6.c"), "-ldl")
    with Cluster(directory / "cluster", 1, secure=False) as cluster:
        port = cluster.nodes["n1"].client_port
        for preload in ("", library):
            os.environ["LD_PRELOAD"] = preload
            cluster.start(
                listen_client_address=f":{port}",
                listen_peer_address=f":{cluster.nodes['n1'].peer_port}",
                metrics_address=f":{free_ports(1)[0]}",
            )
            for host in ("127.0.0.1", "both.test"):
                result = dkvctl(
                    "--pin", f"--endpoint={host}:{port}", "--timeout=20s", "put", "k", "v"
                )
                assert result.returncode == 0, (preload, host, result)
            assert cluster.stop() == {"n1": 0}


def main() -> None:
    scenario = sys.argv[1]
    directory = Path(sys.argv[2])
    run_privileged("ip", "link", "set", "lo", "up")
    dns = NameServer(directory)
    drop_capabilities()
    dns.start()
    try:
        globals()[scenario](directory, dns)
    except AssertionError, DkvError:
        for file in sorted((directory / "cluster").glob("*.out")):
            print(f"== {file.name}\n{file.read_text()}", file=sys.stderr)
        raise


if __name__ == "__main__":
    main()
