"""Connections by the id of their messages and by their descriptor, which the system uses again."""

import pytest

from dkv.limits import MS, SECOND
from dkv_actors.gateway.principal import KeyHolder
from dkv_actors.net.connections import Connection, Connections
from dkv_actors.net.descriptors import ConnectionLimits, Traffic


def opened_at(connections: Connections, descriptor: int) -> Connection:
    connections.add(descriptor, 0)
    opened = connections.get(descriptor)
    assert opened is not None
    return opened


def test_an_id_belongs_to_the_connection_that_had_the_descriptor_when_it_was_drawn() -> None:
    connections = Connections()
    opened = opened_at(connections, 7)
    drawn = connections.generate_id()
    assert connections.identify(drawn, "anna", 7) is opened is connections.by_id[drawn]
    assert (opened.id, opened.user_id, opened.is_open) == (drawn, "anna", True)


def test_a_late_message_of_a_closed_connection_is_not_taken_for_its_successors() -> None:
    """By now its descriptor belongs to another connection."""
    connections = Connections()
    connections.add(7, 0)
    late = connections.generate_id()
    connections.remove(7)
    after = opened_at(connections, 7)
    found = connections.identify(late, "anna", 7)
    assert found is not None
    assert (found.user_id, found.is_open) == ("anna", False)
    assert (after.user_id, connections.by_id) == ("", {})


def test_a_connection_that_has_left_is_forgotten() -> None:
    connections = Connections()
    opened = opened_at(connections, 7)
    drawn = connections.generate_id()
    connections.identify(drawn, "anna", 7)
    connections.remove(7)
    assert not opened.is_open
    assert (connections.by_id, connections.get(7)) == ({}, None)


@pytest.mark.parametrize(
    "chosen", [b"", b"app-1", b"\0\x79\xe2\xa9\xe3", bytes(len(Connections().generate_id()))]
)
def test_an_id_that_was_not_drawn_belongs_to_no_connection(chosen: bytes) -> None:
    connections = Connections()
    connections.add(7, 0)
    drawn = connections.generate_id()
    next_one = bytes((*drawn[:5], drawn[5] + 1)) + drawn[6:]
    assert connections.identify(chosen, "anna", 7) is None
    assert connections.identify(next_one, "anna", 7) is None
    assert Connections().identify(drawn, "anna", 7) is None
    assert connections.by_id == {}


def test_clients_may_choose_their_id_where_there_is_no_security() -> None:
    connections = Connections(accepts_any_id=True)
    opened = opened_at(connections, 7)
    assert connections.identify(b"app-1", "insecure", 7) is opened


# -- which connection gives way -------------------------------------------------------------------
class Silence:
    """Connections that have received nothing, except those in `spoken`. Counts the checks."""

    def __init__(self, *spoken: int) -> None:
        self.spoken = set(spoken)
        self.checks = 0

    def __call__(self, descriptor: int) -> Traffic:
        self.checks += 1
        return Traffic(0, 10 if descriptor in self.spoken else 0)


def crowd(places: ConnectionLimits, known: set[str] | dict[str, KeyHolder]) -> Connections:
    """Connections that fill all places: they came a second apart, on descriptors 0, 1, … The keys
    in a set are those of admins."""
    holders = known if isinstance(known, dict) else dict.fromkeys(known, KeyHolder(""))
    connections = Connections(places, holders.get, traffic=Silence(*range(20)))
    for number in range(places.capacity + 1):
        connections.add(number, number * SECOND)
        connections.identify(connections.generate_id(), f"key {number}", number)
    return connections


def turned_out(connections: Connections) -> list[int]:
    found = [guest.descriptor for guest in connections.to_close]
    for descriptor in found:
        connections.remove(descriptor)
    connections.to_close.clear()
    return found


def test_the_first_guest_gives_way_and_a_certified_client_does_not() -> None:
    connections = crowd(ConnectionLimits(5, 5), {"key 0", "key 2"})
    assert connections.admit("new", 10 * SECOND)
    assert turned_out(connections) == [1]
    connections.add(9, 10 * SECOND)
    assert connections.admit("new", 11 * SECOND)
    assert turned_out(connections) == [3]


def test_guests_give_way_to_other_guests_only_now_and_then() -> None:
    connections = crowd(ConnectionLimits(5, 5), {"anna"})
    assert connections.admit("new", 10 * SECOND)
    connections.add(9, 10 * SECOND)
    assert not connections.admit("newer", 10 * SECOND + 19 * MS)
    assert connections.admit("anna", 10 * SECOND + 19 * MS)
    connections.add(10, 10 * SECOND)
    assert connections.admit("newer", 10 * SECOND + 39 * MS)
    assert turned_out(connections) == [0, 1, 2]


def test_a_guest_may_stay_for_two_seconds() -> None:
    connections = crowd(ConnectionLimits(5, 5), set())
    assert not connections.admit("new", 2 * SECOND - 1)
    assert turned_out(connections) == []
    assert connections.admit("new", 2 * SECOND)


def test_guests_give_way_at_once_to_a_key_that_has_shown_a_certificate() -> None:
    connections = crowd(ConnectionLimits(5, 5), {"key 0", "anna"})
    assert connections.admit("anna", 0)
    assert turned_out(connections) == [1]


def test_there_is_no_place_if_all_clients_are_admins() -> None:
    connections = crowd(ConnectionLimits(5, 5), {f"key {number}" for number in range(6)})
    assert not connections.admit("new", 100 * SECOND)
    connections.remove(0)
    assert connections.admit("new", 100 * SECOND)


@pytest.mark.parametrize(
    ("names", "is_node", "kept"), [("a", False, 8), ("ab", False, 14), ("a", True, 0)]
)
def test_names_keep_only_their_shares_of_the_places(names: str, is_node: bool, kept: int) -> None:
    holders = {f"key {n}": KeyHolder(names[n % len(names)], is_node) for n in range(17)}
    connections = crowd(ConnectionLimits(16, 5), holders)
    assert connections.admit("new", 100 * SECOND)
    assert turned_out(connections) == [kept]
    connections.add(19, 100 * SECOND)
    assert not connections.admit("key 0", 100 * SECOND)  # it takes turns like a stranger


def test_a_place_goes_back_to_the_share_of_its_name() -> None:
    connections = crowd(ConnectionLimits(16, 5), {f"key {n}": KeyHolder("anna") for n in range(17)})
    assert connections.admit("new", 100 * SECOND)
    connections.remove(0)
    for descriptor in (18, 19):
        connections.add(descriptor, 100 * SECOND)
    assert connections.admit("new", 101 * SECOND)
    assert turned_out(connections) == [8, 10]


def test_a_flood_of_connections_ends_before_descriptors_run_out() -> None:
    connections = Connections(ConnectionLimits(5, 2), traffic=Silence(*range(13)))
    for number in range(10):
        connections.add(number, 0)
    assert turned_out(connections) == [7, 8, 9]
    for number in range(10, 13):
        connections.add(number, 2 * SECOND)
    assert turned_out(connections) == [0, 1, 2]
    assert len(connections) == 7


def test_the_first_silent_connection_gives_way_after_300_ms() -> None:
    connections = Connections(ConnectionLimits(2, 1), traffic=Silence(0))
    for number in range(3):
        assert connections.add(number, number * MS)
    assert not connections.add(3, 301 * MS - 1)
    assert turned_out(connections) == [3]
    assert connections.add(4, 301 * MS)
    assert turned_out(connections) == [1]


def test_silent_connections_give_way_to_each_client_that_has_shaken_hands() -> None:
    """They are too young to give way as guests, and nobody waits for his turn."""
    connections = Connections(ConnectionLimits(2, 2), set[str]().__contains__, traffic=Silence(3))
    for number in range(4):
        connections.add(number, 0)
    assert connections.admit("new", 300 * MS)
    assert connections.admit("newer", 300 * MS)
    assert turned_out(connections) == [0, 1]


def test_a_connection_that_has_spoken_is_checked_once() -> None:
    silence = Silence(*range(6))
    connections = Connections(ConnectionLimits(4, 1), traffic=silence)
    for number in range(5):
        connections.add(number, 0)
    for _ in range(10):
        assert not connections.add(5, SECOND)
        turned_out(connections)
    assert silence.checks == 5


def test_a_client_whose_message_was_read_is_not_silent() -> None:
    """Not even if the kernel does not count bytes."""
    connections = Connections(ConnectionLimits(1, 0), traffic=Silence())
    connections.add(0, 0)
    connections.identify(connections.generate_id(), "anna", 0)
    assert not connections.add(1, SECOND)
    assert turned_out(connections) == [1]
