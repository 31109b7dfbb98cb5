"""Which connections end because the port has not read what they sent, and which keys must wait."""

import pytest

from dkv.limits import (
    CLIENT_WINDOW_BYTES,
    KIB,
    MAX_ORPHANED_FRAMES,
    MAX_UNAUTHENTICATED_UNREAD_BYTES,
    MAX_UNREAD_BYTES,
    MAX_UNREAD_BYTES_PER_CONNECTION,
    MIB,
    MS,
    SECOND,
    ClusterLimits,
)
from dkv.messages.codec import max_peer_frame_bytes
from dkv.messages.entries import WINDOW_BYTES
from dkv_actors.gateway.principal import KeyHolder
from dkv_actors.net.connections import Connections
from dkv_actors.net.descriptors import Traffic
from dkv_actors.net.unread_limit import select_connections_to_close

_DAY_S = 24 * 3_600


class Port:
    """Connections of these keys, with what the kernel has received and acknowledged on each. Keys
    that begin with "app" have shown a certificate."""

    def __init__(self, *users: str) -> None:
        self.table = Connections(
            get_key_holder=lambda user: KeyHolder(user) if user.startswith("app") else None
        )
        for number in range(len(users)):
            self.table.add(number, 0)
        self.connections = list(self.table.all())
        for connection, user in zip(self.connections, users, strict=True):
            connection.user_id = user
        self.received = [0] * len(users)
        self.acked = [0] * len(users)
        self.now_us = 0

    def look(self, after_us: int = 50 * MS) -> list[int]:
        """The descriptors of those to end."""
        self.now_us += after_us
        found = select_connections_to_close(
            self.table, lambda n: Traffic(self.acked[n], self.received[n]), self.now_us
        )
        return [connection.descriptor for connection in found]


def test_a_connection_ends_when_too_much_of_it_is_unread() -> None:
    port = Port("app")
    port.received[0] = MAX_UNREAD_BYTES_PER_CONNECTION
    assert port.look() == []
    port.received[0] += MIB
    assert port.look() == [0]
    port.connections[0].bytes_read = MIB
    assert port.look() == []


def test_clients_and_members_within_their_windows_stay_if_nothing_is_read() -> None:
    largest = max_peer_frame_bytes(ClusterLimits(request_bytes_max=24 * MIB))
    port = Port("app", "app", "guest")
    port.received = [WINDOW_BYTES + largest, largest, CLIENT_WINDOW_BYTES + MIB]
    assert port.look() == []


@pytest.mark.parametrize(
    ("user", "most"), [("", MAX_UNAUTHENTICATED_UNREAD_BYTES), ("app", MAX_UNREAD_BYTES)]
)
def test_many_share_a_bound_and_those_with_the_most_end(user: str, most: int) -> None:
    port = Port(*[user] * 13)
    port.received = [most // 10 + KIB * number for number in range(12)] + [100 * KIB]
    assert port.look() == [11, 10, 9]


def test_guests_end_no_client_that_has_shown_a_certificate() -> None:
    port = Port("app", *["guest"] * 200)
    port.received = [CLIENT_WINDOW_BYTES] + [MIB] * 200
    assert sorted(port.look()) == list(range(21, 201))


@pytest.mark.parametrize(("looks_per_beat", "beats"), [(20, 1), (1, _DAY_S)])
def test_heartbeats_are_not_unread_however_often_the_node_looks(
    looks_per_beat: int, beats: int
) -> None:
    port = Port("app")
    port.received[0] = MAX_UNREAD_BYTES_PER_CONNECTION
    for _ in range(100):
        port.received[0] += beats * 42
        port.acked[0] += beats * 40
        for _ in range(looks_per_beat):
            assert port.look(beats * SECOND // looks_per_beat) == []


@pytest.mark.parametrize(("received", "acked"), [(42, 0), (4_200, 4_200)])
def test_what_is_not_answered_or_too_much_for_heartbeats_is_unread(
    received: int, acked: int
) -> None:
    port = Port("app")
    for _ in range(20):
        port.received[0] += _DAY_S * received
        port.acked[0] += _DAY_S * acked
        port.look(_DAY_S * SECOND)
    assert port.look() == [0]


@pytest.mark.parametrize(
    ("users", "ended", "barred"),
    [
        (["app1"], [0, 2, 3], ["app1"]),
        (["guest", "another"], [2, 3], ["guest", "unseen"]),
    ],
)
def test_a_key_that_leaves_many_remains_is_barred_and_guests_are_one_key(
    users: list[str], ended: list[int], barred: list[str]
) -> None:
    table = Port("app1", "app2", "guest", "").table
    for number in range(MAX_ORPHANED_FRAMES):
        assert not table.count_orphaned_frame(users[number % len(users)], 40)
    assert not table.is_blocked(users[0])
    assert [each.descriptor for each in table.count_orphaned_frame(users[0], 40)] == ended
    assert not table.count_orphaned_frame(users[0], 40)
    assert [
        user for user in ("app1", "app2", "guest", "unseen") if table.is_blocked(user)
    ] == barred


def test_a_flood_on_many_connections_closes_none_of_another_user() -> None:
    port = Port("app1", *["app2"] * 200)
    port.received = [2 * MIB] + [MIB // 2] * 200
    closed = port.look()
    assert closed
    assert 0 not in closed


def _read(port: Port, frames: int, size: int) -> None:
    for connection in port.connections:
        connection.frames_read += frames
        connection.bytes_read += frames * size


@pytest.mark.parametrize(("size", "kept"), [(64, 32), (4 * KIB, 80)])
def test_a_backlog_of_tiny_messages_counts_by_its_memory(size: int, kept: int) -> None:
    port = Port(*["app"] * 80)
    port.received = [MIB] * 80
    assert port.look() == []
    _read(port, 10, size)
    assert len(port.look()) == 80 - kept


def test_small_requests_before_a_backlog_do_not_inflate_it() -> None:
    port = Port(*["app"] * 80)
    assert port.look() == []
    _read(port, 1_000, 64)
    port.received = [MIB] * 80
    assert port.look() == []
    assert port.look() == []


def test_new_clients_do_not_wait_for_the_backlog_of_another_user() -> None:
    table = Port().table
    for _ in range(MAX_ORPHANED_FRAMES + 1):
        for user in ("guest", "app"):
            table.note_read(user.encode())
            table.count_orphaned_frame(user, 40)
    assert table.is_blocked("new admin")
    for _ in range(3):
        table.note_read(b"app")
        table.count_orphaned_frame("app", 40)
    assert not table.is_blocked("new admin")
    assert table.is_blocked("app")
