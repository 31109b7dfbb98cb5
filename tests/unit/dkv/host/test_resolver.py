"""Host name resolution: caching, multiple or changing IP addresses, and DNS failures.

DNS is faked, but probes (test connections) use real local sockets.
"""

import os
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from unittest.mock import patch

import pytest

from dkv._host.resolver import LookUp, Resolver, Route, look_up_with_timeout
from dkv._ids import Address
from tests.support.host.platforms import linux_only
from tests.support.waiting import wait_until


@contextmanager
def listen(host: str, port: int = 0) -> Iterator[int]:
    with socket.create_server((host, port)) as server:
        yield server.getsockname()[1]


def fail_lookup(_address: Address) -> tuple[str, ...]:
    raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")


def wait_for_lookup(route: Route) -> None:
    """Wait for the background lookup, and let the route pick up its result."""
    for thread in threading.enumerate():
        if thread.name == "resolver":
            thread.join()
    assert route.poll()


class FakeDns:
    """Resolves every name to `ips`. Lookups block while `responsive` is cleared."""

    def __init__(self, *ips: str) -> None:
        self.ips = ips
        self.lookup_count = 0
        self.responsive = threading.Event()
        self.responsive.set()

    def __call__(self, address: Address) -> tuple[str, ...]:
        self.lookup_count += 1
        self.responsive.wait()
        return self.ips or fail_lookup(address)


def create_route(text: str, look_up: LookUp, **options: float) -> Route:
    return Route(Resolver(look_up=look_up, **options), text)


# -- Addresses that need no lookup -----------------------------------------------------------------
@pytest.mark.parametrize("text", ["10.0.0.1:2380", "[::1]:2380"])
def test_ip_address_is_not_looked_up(text: str) -> None:
    dns = FakeDns()
    route = create_route(text, dns)
    assert (route.ip, route.is_resolving) == (text, False)
    route.refresh()
    assert route.poll()
    assert (route.ip, route.error, dns.lookup_count) == (text, "", 0)


def test_invalid_address_reports_error() -> None:
    """A cluster may store an address that an earlier version accepted."""
    route = create_route("$HOST:2380", FakeDns("10.0.0.1:2380"))
    route.refresh(probe=True)
    assert route.poll()
    assert route.ip == ""
    assert "'$' at position 1" in route.error


# -- Host names ------------------------------------------------------------------------------------
def test_lookup_result_is_cached() -> None:
    dns = FakeDns("10.0.0.3:2483")
    resolver = Resolver(look_up=dns)
    route = Route(resolver, "c.test:2483")
    assert (route.ip, route.is_resolving) == ("", True)
    wait_for_lookup(route)
    assert route.ip == "10.0.0.3:2483"
    assert Route(resolver, "c.test:2483").ip == "10.0.0.3:2483"
    assert dns.lookup_count == 1


def test_failed_lookup_keeps_last_ip() -> None:
    with listen("127.0.0.1") as port:
        dns = FakeDns(f"127.0.0.1:{port}")
        route = create_route(f"c.test:{port}", dns)
        wait_for_lookup(route)
        dns.ips = ()
        route.refresh(probe=True)
        wait_for_lookup(route)
        # There is no error while the old IP address still accepts connections.
        assert (route.ip, route.error) == (f"127.0.0.1:{port}", "")
    route.refresh(probe=True)
    wait_for_lookup(route)
    assert route.ip == f"127.0.0.1:{port}"
    assert "cannot resolve host c.test (Name or service not known)" in route.error
    assert "refused" in route.error


def test_ip_from_previous_run_is_only_a_fallback() -> None:
    saved_ips = {"c.test:2483": "10.0.0.3:2483"}
    dns = FakeDns("10.0.0.4:2483")
    route = Route(Resolver(saved_ips, dns), "c.test:2483")
    wait_for_lookup(route)
    assert route.ip == "10.0.0.4:2483"
    dns.responsive.clear()
    try:
        route = Route(Resolver(saved_ips, dns, timeout_s=0), "c.test:2483")
        assert route.poll()
        assert route.ip == "10.0.0.3:2483"
    finally:
        dns.responsive.set()


def test_unresponsive_dns_blocks_no_caller_and_is_queried_once() -> None:
    dns = FakeDns("10.0.0.3:2483")
    dns.responsive.clear()
    resolver = Resolver(look_up=dns, timeout_s=0)
    routes = [Route(resolver, "c.test:2483") for _ in range(3)]
    for route in (*routes, *routes):
        route.refresh()
        assert route.poll()
        assert (route.ip, "DNS lookup timed out" in route.error) == ("", True)
    wait_until(lambda: dns.lookup_count, "the background thread starts the lookup")
    assert dns.lookup_count == 1
    dns.responsive.set()
    route.refresh()
    wait_for_lookup(route)
    assert (route.ip, route.error) == ("10.0.0.3:2483", "")


# -- Multiple IP addresses -------------------------------------------------------------------------
@linux_only("the loopback address 127.0.0.2")
def test_reachable_ip_is_preferred() -> None:
    with listen("127.0.0.2") as port:
        route = create_route(f"two.test:{port}", FakeDns(f"127.0.0.1:{port}", f"127.0.0.2:{port}"))
        wait_for_lookup(route)
        assert route.ip == f"127.0.0.2:{port}"


@linux_only("the loopback address 127.0.0.2")
def test_failed_ip_is_tried_last() -> None:
    """Another program may listen there and accept connections too."""
    with listen("127.0.0.1") as port, listen("127.0.0.2", port):
        ips = f"127.0.0.1:{port}", f"127.0.0.2:{port}"
        route = create_route(f"two.test:{port}", FakeDns(*ips))
        for ip in (*ips, *ips):
            wait_for_lookup(route)
            assert route.ip == ip
            route.refresh()
        wait_for_lookup(route)


def test_keep_current_keeps_ip_that_is_still_in_dns() -> None:
    dns = FakeDns("10.0.0.3:2483")
    route = create_route("c.test:2483", dns)
    wait_for_lookup(route)
    dns.ips = ("10.0.0.4:2483", "10.0.0.3:2483")
    route.refresh(keep_current=True)
    wait_for_lookup(route)
    assert (route.ip, route.error) == ("10.0.0.3:2483", "")


def test_new_ip_is_found_while_old_ip_is_being_probed() -> None:
    """Probing an address that drops packets takes seconds. Here the probe never finishes."""
    dns = FakeDns("10.0.0.3:2483")
    # `start` normally runs a lookup in a thread. Here the test runs the lookups itself.
    jobs = list[Callable[[], None]]()
    route = Route(Resolver(look_up=dns, start=jobs.append), "c.test:2483")
    jobs.pop()()
    assert route.poll()
    route.refresh(probe=True)
    jobs.clear()
    dns.ips = ("10.0.0.4:2483",)
    route.refresh()
    for job in jobs:
        job()
    assert (route.poll(), route.ip) == (True, "10.0.0.4:2483")


def test_failed_probe_reports_reason() -> None:
    with listen("127.0.0.1") as port:
        pass
    route = Route(Resolver(), f"127.0.0.1:{port}")
    route.refresh(probe=True)
    wait_for_lookup(route)
    assert route.error == "Connection refused"


@pytest.mark.skipif(not hasattr(os, "fork"), reason="requires fork")
def test_parent_still_resolves_after_a_fork() -> None:
    """The lookup must run on another thread, because the lock that a fork takes is reentrant."""
    pid = os.fork()
    if pid == 0:
        os._exit(0)
    os.waitpid(pid, 0)
    assert look_up_with_timeout(Address("127.0.0.1", 80)) == ("127.0.0.1:80",)


@pytest.mark.posix("Windows has no signal masks")
def test_interrupted_lookup_leaves_no_signal_blocked() -> None:
    set_mask = signal.pthread_sigmask

    def set_mask_and_run_handler(how: int, mask: set[int]) -> object:
        previous = set_mask(how, mask)
        if how == signal.SIG_BLOCK and mask:
            raise KeyboardInterrupt
        return previous

    before = set_mask(signal.SIG_BLOCK, ())
    with (
        patch("signal.pthread_sigmask", set_mask_and_run_handler),
        pytest.raises(KeyboardInterrupt),
    ):
        look_up_with_timeout(Address("localhost", 3000))
    assert set_mask(signal.SIG_SETMASK, before) == before
