"""The connection table: matching routing ids to file descriptors, and eviction when full.

A connection is unauthenticated until its key has presented a certificate, and silent until it has
sent its first byte.

Admins have the name "", which exempts them from the limit on connections per principal (the quota).

`ConnectionLimits` takes the table's capacity, and how many more connections may be open briefly.
`add` registers a new TCP connection, and `admit` decides on its handshake, given the client's key.
"""

import pytest

from dkv._host.tcp_traffic import Traffic
from dkv._limits import MS, SECOND
from dkv_actors.core.principal import KeyHolder
from dkv_actors.runtime.net.connections import Connection, Connections
from dkv_actors.runtime.net.descriptors import ConnectionLimits


def open_connection(connections: Connections, descriptor: int) -> Connection:
    connections.add(descriptor, 0)
    connection = connections.get(descriptor)
    assert connection is not None
    return connection


def test_routing_id_maps_to_connection_open_when_it_was_generated() -> None:
    connections = Connections()
    connection = open_connection(connections, 7)
    routing_id = connections.generate_id()
    assert (
        connections.identify(routing_id, "anna", 7) is connection is connections.by_id[routing_id]
    )
    assert (connection.id, connection.user_id, connection.is_open) == (routing_id, "anna", True)


def test_connection_that_the_node_closes_itself_is_not_a_disconnect() -> None:
    connections = Connections()
    disconnects: list[bytes] = []
    connections.on_disconnect = disconnects.append
    open_connection(connections, 7).id = b"closed"
    open_connection(connections, 8).id = b"lost"
    connections.remove(7)
    connections.note_disconnect(7)
    connections.note_disconnect(8)
    assert disconnects == [b"lost"]


def test_late_message_is_not_attributed_to_reused_descriptor() -> None:
    connections = Connections()
    connections.add(7, 0)
    stale_id = connections.generate_id()
    connections.remove(7)
    successor = open_connection(connections, 7)
    sender = connections.identify(stale_id, "anna", 7)
    assert sender is not None
    assert (sender.user_id, sender.is_open) == ("anna", False)
    assert (successor.user_id, connections.by_id) == ("", {})


def test_closed_connection_is_removed() -> None:
    connections = Connections()
    connection = open_connection(connections, 7)
    routing_id = connections.generate_id()
    connections.identify(routing_id, "anna", 7)
    connections.remove(7)
    assert not connection.is_open
    assert (connections.by_id, connections.get(7)) == ({}, None)


@pytest.mark.parametrize(
    "forged_id", [b"", b"app-1", b"\0\x79\xe2\xa9\xe3", bytes(len(Connections().generate_id()))]
)
def test_forged_routing_id_matches_no_connection(forged_id: bytes) -> None:
    connections = Connections()
    connections.add(7, 0)
    routing_id = connections.generate_id()
    guessed_id = bytes((*routing_id[:5], routing_id[5] + 1)) + routing_id[6:]
    assert connections.identify(forged_id, "anna", 7) is None
    assert connections.identify(guessed_id, "anna", 7) is None
    assert Connections().identify(routing_id, "anna", 7) is None
    assert connections.by_id == {}


def test_insecure_port_accepts_client_chosen_ids() -> None:
    connections = Connections(accepts_any_id=True)
    connection = open_connection(connections, 7)
    assert connections.identify(b"app-1", "insecure", 7) is connection


class FakeTraffic:
    """Reports received bytes only for the `active` descriptors, and counts its calls."""

    def __init__(self, *active: int) -> None:
        self.active = set(active)
        self.checks = 0

    def __call__(self, descriptor: int) -> Traffic:
        self.checks += 1
        return Traffic(0, 10 if descriptor in self.active else 0)


def fill_connections(
    limits: ConnectionLimits, known_keys: set[str] | dict[str, KeyHolder]
) -> Connections:
    """Return a table that is one connection over capacity.

    Connection N has descriptor N and the key "key N", and was opened at second N. If `known_keys`
    is a set, its keys belong to admins.
    """
    holders = (
        known_keys if isinstance(known_keys, dict) else dict.fromkeys(known_keys, KeyHolder(""))
    )
    connections = Connections(limits, holders.get, traffic=FakeTraffic(*range(20)))
    for number in range(limits.capacity + 1):
        connections.add(number, number * SECOND)
        connections.identify(connections.generate_id(), f"key {number}", number)
    return connections


def close_evicted(connections: Connections) -> list[int]:
    descriptors = [connection.descriptor for connection in connections.to_close]
    for descriptor in descriptors:
        connections.remove(descriptor)
    connections.to_close.clear()
    return descriptors


def test_oldest_unauthenticated_connection_is_evicted() -> None:
    connections = fill_connections(ConnectionLimits(5, 5), {"key 0", "key 2"})
    assert connections.admit("new", 10 * SECOND)
    assert close_evicted(connections) == [1]
    connections.add(9, 10 * SECOND)
    assert connections.admit("new", 11 * SECOND)
    assert close_evicted(connections) == [3]


def test_evictions_for_unknown_keys_are_rate_limited() -> None:
    connections = fill_connections(ConnectionLimits(5, 5), {"anna"})
    assert connections.admit("new", 10 * SECOND)
    connections.add(9, 10 * SECOND)
    assert not connections.admit("newer", 10 * SECOND + 19 * MS)
    assert connections.admit("anna", 10 * SECOND + 19 * MS)
    connections.add(10, 10 * SECOND)
    assert connections.admit("newer", 10 * SECOND + 39 * MS)
    assert close_evicted(connections) == [0, 1, 2]


def test_unauthenticated_connection_has_two_second_grace_period() -> None:
    connections = fill_connections(ConnectionLimits(5, 5), set())
    assert not connections.admit("new", 2 * SECOND - 1)
    assert close_evicted(connections) == []
    assert connections.admit("new", 2 * SECOND)


def test_known_key_evicts_without_grace_period() -> None:
    connections = fill_connections(ConnectionLimits(5, 5), {"key 0", "anna"})
    assert connections.admit("anna", 0)
    assert close_evicted(connections) == [1]


def test_admins_are_never_evicted() -> None:
    connections = fill_connections(ConnectionLimits(5, 5), {f"key {number}" for number in range(6)})
    assert not connections.admit("new", 100 * SECOND)
    connections.remove(0)
    assert connections.admit("new", 100 * SECOND)


@pytest.mark.parametrize(
    ("principals", "is_node", "protected_count"),
    [("a", False, 8), ("ab", False, 14), ("a", True, 0)],
)
def test_connections_beyond_principal_quota_are_evictable(
    principals: str, is_node: bool, protected_count: int
) -> None:
    holders = {f"key {n}": KeyHolder(principals[n % len(principals)], is_node) for n in range(17)}
    connections = fill_connections(ConnectionLimits(16, 5), holders)
    assert connections.admit("new", 100 * SECOND)
    assert close_evicted(connections) == [protected_count]
    connections.add(19, 100 * SECOND)
    # A principal that is over its quota is rate limited like an unknown key.
    assert not connections.admit("key 0", 100 * SECOND)


def test_closing_connection_frees_principal_quota() -> None:
    connections = fill_connections(
        ConnectionLimits(16, 5), {f"key {n}": KeyHolder("anna") for n in range(17)}
    )
    assert connections.admit("new", 100 * SECOND)
    connections.remove(0)
    for descriptor in (18, 19):
        connections.add(descriptor, 100 * SECOND)
    assert connections.admit("new", 101 * SECOND)
    assert close_evicted(connections) == [8, 10]


def test_connection_flood_cannot_exhaust_descriptors() -> None:
    connections = Connections(ConnectionLimits(5, 2), traffic=FakeTraffic(*range(13)))
    for number in range(10):
        connections.add(number, 0)
    assert close_evicted(connections) == [7, 8, 9]
    for number in range(10, 13):
        connections.add(number, 2 * SECOND)
    assert close_evicted(connections) == [0, 1, 2]
    assert len(connections) == 7


def test_oldest_silent_connection_is_evicted_after_300_ms() -> None:
    connections = Connections(ConnectionLimits(2, 1), traffic=FakeTraffic(0))
    for number in range(3):
        assert connections.add(number, number * MS)
    assert not connections.add(3, 301 * MS - 1)
    assert close_evicted(connections) == [3]
    assert connections.add(4, 301 * MS)
    assert close_evicted(connections) == [1]


def test_every_completed_handshake_can_evict_silent_connection() -> None:
    """Neither the two-second grace period nor the rate limit protects silent connections."""
    connections = Connections(ConnectionLimits(2, 2), lambda _key: None, traffic=FakeTraffic(3))
    for number in range(4):
        connections.add(number, 0)
    assert connections.admit("new", 300 * MS)
    assert connections.admit("newer", 300 * MS)
    assert close_evicted(connections) == [0, 1]


def test_traffic_of_active_connection_is_checked_once() -> None:
    traffic = FakeTraffic(*range(6))
    connections = Connections(ConnectionLimits(4, 1), traffic=traffic)
    for number in range(5):
        connections.add(number, 0)
    for _ in range(10):
        assert not connections.add(5, SECOND)
        close_evicted(connections)
    assert traffic.checks == 5


def test_a_client_whose_message_was_read_is_not_silent() -> None:
    """This holds even if the kernel has no byte counters."""
    connections = Connections(ConnectionLimits(1, 0), traffic=FakeTraffic())
    connections.add(0, 0)
    connections.identify(connections.generate_id(), "anna", 0)
    assert not connections.add(1, SECOND)
    assert close_evicted(connections) == [1]
