"""Which URL the etcd port tells for each member."""

import pytest

from dkv.etcd.services.cluster import client_urls
from dkv.etcd.settings import PortSettings
from dkv.ids import Address


@pytest.mark.parametrize(
    ("listen", "hosts", "came_by", "expected"),
    [
        ("", "a b c", "balancer:1", "a:9 b:9 c:9"),
        ("::", "[fd00::1] [fd00::2]", "", "[fd00::1]:9 [fd00::2]:9"),
        ("10.1.0.1", "a b", "", "a:9 b:9"),
        ("10.1.0.1", "10.0.0.1 10.0.0.2", "", "10.1.0.1:9 10.0.0.2:9"),
        # One host has only one port with this number.
        ("127.0.0.1", "127.0.0.1 127.0.0.1 localhost", "127.0.0.1:9", "127.0.0.1:9 - -"),
        ("", "a b b c", "", "a:9 - - c:9"),
        ("127.0.0.1", "127.0.0.1 127.0.0.2", "localhost:9", "127.0.0.1:9 127.0.0.2:9"),
        # Ports on loopback cannot be reached from other machines.
        ("127.0.0.1", "a b", "", "127.0.0.1:9 -"),
        ("0.0.0.0", "127.0.0.1 127.0.0.2", "far:9", "far:9 -"),
        ("", "0.0.0.0 0.0.0.0", "far:9", "far:9 -"),
        # A single node is where the client has found it, if the client says that.
        ("", "container", "localhost:12379", "localhost:12379"),
        ("", "container", "#initially=[a:1;b:2]", "container:9"),
        ("", "0.0.0.0", "", "127.0.0.1:9"),
    ],
)
def test_the_default_urls(listen: str, hosts: str, came_by: str, expected: str) -> None:
    members = [
        {"name": f"n{number}", "peer_address": f"{host}:2380", "client_address": ""}
        for number, host in enumerate(hosts.split(), 1)
    ]
    urls = client_urls(PortSettings("n1", "", Address(listen, 9)), members, "http", came_by)
    assert [*urls.values()] == ["" if x == "-" else f"http://{x}" for x in expected.split()]


def test_the_option_decides_then_the_address_for_clients() -> None:
    members = [
        {"name": name, "peer_address": f"{name}.inside:1", "client_address": f"{name}.outside:2"}
        for name in ("n1", "n2", "n3")
    ]
    advertised = {"n1": "http://elsewhere:7", "n3": "", "removed": "http://gone:7"}
    settings = PortSettings("n1", "", Address("", 9), advertised=advertised)
    urls = client_urls(settings, members, "https", "")
    assert urls == {"n1": "http://elsewhere:7", "n2": "https://n2.outside:9", "n3": ""}
