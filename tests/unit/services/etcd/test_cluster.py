"""The client URLs in etcd's member list. In the expected values, "-" means no URL.

`PortSettings` configures the etcd API of node n1, which listens on port 9 in these tests.
"""

import pytest

from dkv._ids import Address
from dkv._protocol.status import MemberInfo
from dkv_services.etcd.handlers.cluster import client_urls
from dkv_services.etcd.settings import PortSettings


@pytest.mark.parametrize(
    ("listen", "hosts", "dialed_address", "expected"),
    [
        ("", "a b c", "balancer:1", "a:9 b:9 c:9"),
        ("::", "[fd00::1] [fd00::2]", "", "[fd00::1]:9 [fd00::2]:9"),
        ("10.1.0.1", "a b", "", "a:9 b:9"),
        ("10.1.0.1", "10.0.0.1 10.0.0.2", "", "10.1.0.1:9 10.0.0.2:9"),
        # Members that share a host cannot all listen on the same port.
        ("127.0.0.1", "127.0.0.1 127.0.0.1 localhost", "127.0.0.1:9", "127.0.0.1:9 - -"),
        ("", "a b b c", "", "a:9 - - c:9"),
        ("127.0.0.1", "127.0.0.1 127.0.0.2", "localhost:9", "127.0.0.1:9 127.0.0.2:9"),
        # Ports on loopback cannot be reached from other machines.
        ("127.0.0.1", "a b", "", "127.0.0.1:9 -"),
        ("0.0.0.0", "127.0.0.1 127.0.0.2", "far:9", "far:9 -"),
        ("", "0.0.0.0 0.0.0.0", "far:9", "far:9 -"),
        # A single node advertises the address that the client dialed, if that is valid.
        ("", "container", "localhost:12379", "localhost:12379"),
        ("", "container", "#initially=[a:1;b:2]", "container:9"),
        ("", "0.0.0.0", "", "127.0.0.1:9"),
    ],
)
def test_default_client_urls(listen: str, hosts: str, dialed_address: str, expected: str) -> None:
    members = [
        MemberInfo(f"n{number}", peer_address=f"{host}:2380", client_address="")
        for number, host in enumerate(hosts.split(), 1)
    ]
    urls = client_urls(PortSettings("n1", "", Address(listen, 9)), members, "http", dialed_address)
    assert [*urls.values()] == [
        "" if address == "-" else f"http://{address}" for address in expected.split()
    ]


def test_advertised_url_overrides_client_address() -> None:
    members = [
        MemberInfo(name, peer_address=f"{name}.inside:1", client_address=f"{name}.outside:2")
        for name in ("n1", "n2", "n3")
    ]
    advertised = {"n1": "http://elsewhere:7", "n3": "", "removed": "http://gone:7"}
    settings = PortSettings("n1", "", Address("", 9), advertised=advertised)
    urls = client_urls(settings, members, "https", "")
    assert urls == {"n1": "http://elsewhere:7", "n2": "https://n2.outside:9", "n3": ""}
