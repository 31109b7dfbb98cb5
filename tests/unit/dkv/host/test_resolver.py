"""The resolver: names with one number, several, new ones or none, and silent name servers.

The test does the look-ups itself. The connections are real ones on this machine.
"""

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

from dkv.host.resolver import LookUp, Resolver, Route
from dkv.ids import Address


@contextmanager
def listening(host: str, port: int = 0) -> Iterator[int]:
    with socket.create_server((host, port)) as server:
        yield server.getsockname()[1]


def unknown(_address: Address) -> tuple[str, ...]:
    raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")


def settle(route: Route) -> None:
    """Wait for the look-up that is under way."""
    for thread in threading.enumerate():
        if thread.name == "resolver":
            thread.join()
    assert route.poll()


class Names:
    """A name server that answers with `numbers`. While `speaks` is cleared, it does not answer."""

    def __init__(self, *numbers: str) -> None:
        self.numbers = numbers
        self.asked = 0
        self.speaks = threading.Event()
        self.speaks.set()

    def __call__(self, address: Address) -> tuple[str, ...]:
        self.asked += 1
        self.speaks.wait()
        return self.numbers or unknown(address)


def route_to(text: str, look_up: LookUp, **how: float) -> Route:
    return Route(Resolver(look_up=look_up, **how), text)


# -- addresses that need no name server ------------------------------------------------------------
@pytest.mark.parametrize("text", ["10.0.0.1:2380", "[::1]:2380"])
def test_an_ip_address_is_not_looked_up(text: str) -> None:
    names = Names()
    route = route_to(text, names)
    assert (route.ip, route.is_resolving) == (text, False)
    route.refresh()
    assert route.poll()
    assert (route.ip, route.error, names.asked) == (text, "", 0)


def test_an_unreadable_address_has_no_number_and_a_reason() -> None:
    """A cluster may store an address that an earlier version accepted."""
    route = route_to("$HOST:2380", Names("10.0.0.1:2380"))
    route.refresh(probe=True)
    assert route.poll()
    assert route.ip == ""
    assert "'$' (character 1)" in route.error


# -- names ---------------------------------------------------------------------------------------
def test_a_name_is_looked_up_once_and_remembered() -> None:
    names = Names("10.0.0.3:2483")
    resolver = Resolver(look_up=names)
    route = Route(resolver, "c.test:2483")
    assert (route.ip, route.is_resolving) == ("", True)
    settle(route)
    assert route.ip == "10.0.0.3:2483"
    assert Route(resolver, "c.test:2483").ip == "10.0.0.3:2483"
    assert names.asked == 1


def test_a_name_that_is_no_longer_known_keeps_its_last_number() -> None:
    with listening("127.0.0.1") as port:
        names = Names(f"127.0.0.1:{port}")
        route = route_to(f"c.test:{port}", names)
        settle(route)
        names.numbers = ()
        route.refresh(probe=True)
        settle(route)
        assert (route.ip, route.error) == (f"127.0.0.1:{port}", "")  # a node still answers there
    route.refresh(probe=True)
    settle(route)
    assert route.ip == f"127.0.0.1:{port}"
    assert "c.test cannot be looked up (Name or service not known)" in route.error
    assert "refused" in route.error


def test_a_number_from_an_earlier_run_is_used_only_if_no_look_up_succeeds() -> None:
    former = {"c.test:2483": "10.0.0.3:2483"}
    names = Names("10.0.0.4:2483")
    route = Route(Resolver(former, names), "c.test:2483")
    settle(route)
    assert route.ip == "10.0.0.4:2483"
    names.speaks.clear()
    try:
        route = Route(Resolver(former, names, timeout_s=0), "c.test:2483")
        assert route.poll()
        assert route.ip == "10.0.0.3:2483"
    finally:
        names.speaks.set()


def test_a_silent_name_server_blocks_no_caller_and_is_asked_once() -> None:
    names = Names("10.0.0.3:2483")
    names.speaks.clear()
    resolver = Resolver(look_up=names, timeout_s=0)
    routes = [Route(resolver, "c.test:2483") for _ in range(3)]
    for route in (*routes, *routes):
        route.refresh()
        assert route.poll()
        assert (route.ip, "no name server answers" in route.error) == ("", True)
    assert names.asked == 1
    names.speaks.set()
    route.refresh()
    settle(route)
    assert (route.ip, route.error) == ("10.0.0.3:2483", "")


# -- several numbers -----------------------------------------------------------------------------
def test_among_several_numbers_one_that_accepts_a_connection_is_chosen() -> None:
    with listening("127.0.0.2") as port:
        route = route_to(f"two.test:{port}", Names(f"127.0.0.1:{port}", f"127.0.0.2:{port}"))
        settle(route)
        assert route.ip == f"127.0.0.2:{port}"


def test_the_number_at_which_the_caller_failed_is_tried_last() -> None:
    """Another program may listen there and accept connections too."""
    with listening("127.0.0.1") as port, listening("127.0.0.2", port):
        numbers = f"127.0.0.1:{port}", f"127.0.0.2:{port}"
        route = route_to(f"two.test:{port}", Names(*numbers))
        for number in (*numbers, *numbers):
            settle(route)
            assert route.ip == number
            route.refresh()
        settle(route)


def test_a_caller_may_stay_with_its_number_while_the_name_has_it() -> None:
    names = Names("10.0.0.3:2483")
    route = route_to("c.test:2483", names)
    settle(route)
    names.numbers = ("10.0.0.4:2483", "10.0.0.3:2483")
    route.refresh(keep_current=True)
    settle(route)
    assert (route.ip, route.error) == ("10.0.0.3:2483", "")


def test_a_new_number_is_found_while_the_old_one_is_still_being_tested() -> None:
    """An address that swallows packets holds a test up for seconds. Here it never ends."""
    names = Names("10.0.0.3:2483")
    works = list[Callable[[], None]]()
    route = Route(Resolver(look_up=names, start=works.append), "c.test:2483")
    works.pop()()
    assert route.poll()
    route.refresh(probe=True)
    works.clear()
    names.numbers = ("10.0.0.4:2483",)
    route.refresh()
    for work in works:
        work()
    assert (route.poll(), route.ip) == (True, "10.0.0.4:2483")


def test_a_test_of_a_number_says_why_nothing_answers() -> None:
    with listening("127.0.0.1") as port:
        pass
    route = Route(Resolver(), f"127.0.0.1:{port}")
    route.refresh(probe=True)
    settle(route)
    assert route.error == "Connection refused"
