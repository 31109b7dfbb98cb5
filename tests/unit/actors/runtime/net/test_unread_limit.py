"""Limits on data that ZeroMQ has buffered but the node has not read yet.

Connections with too much unread data are closed. Frames that a closed connection leaves in the
queue are orphaned, and a key with too many orphaned frames is blocked from reconnecting.
"""

import pytest

from dkv._host.tcp_traffic import Traffic
from dkv._limits import CLIENT_WINDOW_BYTES, KIB, MIB, MS, SECOND
from dkv_actors.core.messages.codec import MAX_PEER_FRAME_BYTES
from dkv_actors.core.messages.entries import WINDOW_BYTES
from dkv_actors.core.principal import KeyHolder
from dkv_actors.runtime.net.connections import MAX_ORPHANED_FRAMES, Connections
from dkv_actors.runtime.net.unread_limit import (
    MAX_UNAUTHENTICATED_UNREAD_BYTES,
    MAX_UNREAD_BYTES,
    MAX_UNREAD_BYTES_PER_CONNECTION,
    select_connections_to_close,
)

_DAY_S = 24 * 3_600


class FakeListener:
    """One connection per user, with fake kernel counters of received and acknowledged bytes.

    Users whose names start with "app" are authenticated.
    """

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

    def check(self, after_us: int = 50 * MS) -> list[int]:
        """Advance the clock and return the descriptors of the connections to close."""
        self.now_us += after_us
        to_close = select_connections_to_close(
            self.table, lambda n: Traffic(self.acked[n], self.received[n]), self.now_us
        )
        return [connection.descriptor for connection in to_close]


def test_connection_over_unread_limit_is_closed() -> None:
    listener = FakeListener("app")
    listener.received[0] = MAX_UNREAD_BYTES_PER_CONNECTION
    assert listener.check() == []
    listener.received[0] += MIB
    assert listener.check() == [0]
    listener.connections[0].bytes_read = MIB
    assert listener.check() == []


def test_connections_within_flow_control_window_stay_open() -> None:
    largest = MAX_PEER_FRAME_BYTES
    listener = FakeListener("app", "app", "anonymous")
    listener.received = [WINDOW_BYTES + largest, largest, CLIENT_WINDOW_BYTES + MIB]
    assert listener.check() == []


@pytest.mark.parametrize(
    ("user", "limit"), [("", MAX_UNAUTHENTICATED_UNREAD_BYTES), ("app", MAX_UNREAD_BYTES)]
)
def test_total_limit_closes_largest_backlogs_first(user: str, limit: int) -> None:
    listener = FakeListener(*[user] * 13)
    listener.received = [limit // 10 + KIB * number for number in range(12)] + [100 * KIB]
    assert listener.check() == [11, 10, 9]


def test_unauthenticated_flood_spares_authenticated_client() -> None:
    listener = FakeListener("app", *["anonymous"] * 200)
    listener.received = [CLIENT_WINDOW_BYTES] + [MIB] * 200
    assert sorted(listener.check()) == list(range(21, 201))


@pytest.mark.parametrize(("checks_per_round", "heartbeats"), [(20, 1), (1, _DAY_S)])
def test_heartbeats_do_not_count_as_unread(checks_per_round: int, heartbeats: int) -> None:
    listener = FakeListener("app")
    listener.received[0] = MAX_UNREAD_BYTES_PER_CONNECTION
    for _ in range(100):
        # ZeroMQ handles heartbeats itself. Each adds about 40 bytes in both directions.
        listener.received[0] += heartbeats * 42
        listener.acked[0] += heartbeats * 40
        for _ in range(checks_per_round):
            assert listener.check(heartbeats * SECOND // checks_per_round) == []


@pytest.mark.parametrize(("received", "acked"), [(42, 0), (4_200, 4_200)])
def test_traffic_that_cannot_be_heartbeats_counts_as_unread(received: int, acked: int) -> None:
    listener = FakeListener("app")
    for _ in range(20):
        listener.received[0] += _DAY_S * received
        listener.acked[0] += _DAY_S * acked
        listener.check(_DAY_S * SECOND)
    assert listener.check() == [0]


@pytest.mark.parametrize(
    ("users", "closed", "blocked"),
    [
        (["app1"], [0, 2, 3], ["app1"]),
        (["anonymous", "another"], [2, 3], ["anonymous", "unseen"]),
    ],
)
def test_key_with_too_many_orphaned_frames_is_blocked(
    users: list[str], closed: list[int], blocked: list[str]
) -> None:
    """All unauthenticated keys share one count and are blocked together."""
    table = FakeListener("app1", "app2", "anonymous", "").table
    for number in range(MAX_ORPHANED_FRAMES):
        assert not table.count_orphaned_frame(users[number % len(users)], 40)
    assert not table.is_blocked(users[0])
    assert [
        connection.descriptor for connection in table.count_orphaned_frame(users[0], 40)
    ] == closed
    assert not table.count_orphaned_frame(users[0], 40)
    assert [
        user for user in ("app1", "app2", "anonymous", "unseen") if table.is_blocked(user)
    ] == blocked


def test_a_flood_on_many_connections_closes_none_of_another_user() -> None:
    listener = FakeListener("app1", *["app2"] * 200)
    listener.received = [2 * MIB] + [MIB // 2] * 200
    closed = listener.check()
    assert closed
    assert 0 not in closed


def _record_reads(listener: FakeListener, frames: int, size: int) -> None:
    for connection in listener.connections:
        connection.frames_read += frames
        connection.bytes_read += frames * size


@pytest.mark.parametrize(("size", "survivors"), [(64, 32), (4 * KIB, 80)])
def test_a_backlog_of_tiny_messages_counts_by_its_memory(size: int, survivors: int) -> None:
    listener = FakeListener(*["app"] * 80)
    listener.received = [MIB] * 80
    assert listener.check() == []
    _record_reads(listener, 10, size)
    assert len(listener.check()) == 80 - survivors


def test_small_requests_before_a_backlog_do_not_inflate_it() -> None:
    listener = FakeListener(*["app"] * 80)
    assert listener.check() == []
    _record_reads(listener, 1_000, 64)
    listener.received = [MIB] * 80
    assert listener.check() == []
    assert listener.check() == []


def test_new_clients_do_not_wait_for_the_backlog_of_another_user() -> None:
    table = FakeListener().table
    for _ in range(MAX_ORPHANED_FRAMES + 1):
        for user in ("anonymous", "app"):
            table.note_read(user.encode())
            table.count_orphaned_frame(user, 40)
    assert table.is_blocked("new admin")
    # Connections are read round-robin, and a round ends when a sender repeats. A key is unblocked
    # after two rounds without any of its orphaned frames.
    for _ in range(3):
        table.note_read(b"app")
        table.count_orphaned_frame("app", 40)
    assert not table.is_blocked("new admin")
    assert table.is_blocked("app")
