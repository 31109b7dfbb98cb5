"""A node that starts without DNS uses the IP addresses that last worked."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from unittest.mock import Mock, patch

import zmq

from dkv._host.resolver import Resolver, Route
from dkv._ids import Address
from dkv_actors.runtime.net.sockets import Link
from dkv_actors.runtime.process import member_addresses
from dkv_actors.runtime.process.member_addresses import MemberAddresses
from dkv_actors.runtime.settings import Settings

N2 = "n2.test:2380"
FIRST_IP = "10.0.0.1:2380"
SECOND_IP = "10.0.0.2:2380"


@contextmanager
def run_node(directory: Path, dns_answer: str | None) -> Iterator[MemberAddresses]:
    """Load and save the addresses as a node does. Without an answer, DNS is down."""
    look_up = Mock(return_value=(dns_answer,), side_effect=None if dns_answer else OSError("down"))
    resolver = partial(Resolver, look_up=look_up, start=lambda work: work())
    settings = Settings("n1", directory, members={"n2": Address("n2.test", 2380)})
    with (
        patch.object(member_addresses, "Resolver", resolver),
        closing(MemberAddresses(settings, is_member=True)) as members,
    ):
        members.save()
        yield members


def connect_to_n2(members: MemberAddresses) -> None:
    context = Mock(**{"socket.return_value.get.return_value": zmq.POLLOUT})
    Link(context, members.resolver, N2, None, (b"",), 1_000).check(now_us=0)


def ip_without_dns(directory: Path) -> str:
    with run_node(directory, dns_answer=None) as members:
        route = Route(members.resolver, N2)
        route.poll()
        return route.ip


def test_ip_address_survives_starts_without_dns(tmp_path: Path) -> None:
    with run_node(tmp_path, FIRST_IP):
        pass
    assert [ip_without_dns(tmp_path) for _ in range(2)] == [FIRST_IP, FIRST_IP]


def test_ip_address_is_replaced_only_by_one_that_works(tmp_path: Path) -> None:
    with run_node(tmp_path, FIRST_IP) as members:
        connect_to_n2(members)
    with run_node(tmp_path, SECOND_IP):
        pass
    assert ip_without_dns(tmp_path) == FIRST_IP
    with run_node(tmp_path, SECOND_IP) as members:
        connect_to_n2(members)
    assert ip_without_dns(tmp_path) == SECOND_IP
