"""The order in which the client port passes on the messages that it has set aside."""

from actors.net.connections import Connection
from actors.net.mailbox import Budget
from actors.net.set_aside import SetAside
from dkv.limits import CLIENT_WINDOW_BYTES, MIB, SET_ASIDE_BYTES_MAX

_PLENTY = Budget(100, 1_000)


def _filled(*lines: list[bytes]) -> tuple[SetAside, list[Connection]]:
    aside, connections = SetAside(), [Connection(n, n, 0) for n in range(len(lines))]
    for connection, frames in zip(connections, lines, strict=True):
        for frame in frames:
            aside.add(connection, frame)
    return aside, connections


def _take(aside: SetAside, budget: Budget) -> list[bytes]:
    return [letter.frame for letter in aside.take(budget)]


def test_connections_take_turns_and_each_keeps_its_order() -> None:
    aside, connections = _filled([b"a1", b"a2", b"a3"], [b"b1"], [b"c1", b"c2"])
    assert _take(aside, Budget(2, 1_000)) == [b"a1", b"b1"]
    assert [each.set_aside for each in connections] == [132, 0, 132]
    assert _take(aside, Budget(100, 2)) == [b"c1", b"a2"]
    assert _take(aside, _PLENTY) == [b"c2", b"a3"]
    assert not aside


def test_small_messages_that_spend_the_budget_cannot_stop_large_ones() -> None:
    aside, _connections = _filled([b"a1", b"a2"])
    assert _take(aside, Budget(0, -5)) == [b"a1"]


def _fill(aside: SetAside, connection: Connection) -> int:
    """Add messages of 1 MiB until there is no room. Returns how many bytes had room."""
    frame = bytes(MIB)
    return MIB * sum(aside.add(connection, frame) for _ in range(200))


def test_a_connection_has_room_for_its_window_and_again_when_that_is_taken() -> None:
    aside, (connection,) = _filled([])
    for _ in range(10):
        assert _fill(aside, connection) == CLIENT_WINDOW_BYTES
        aside.take(Budget(100, CLIENT_WINDOW_BYTES))


def test_many_connections_share_the_room_and_get_it_back_from_ended_ones() -> None:
    aside, connections = _filled(*[[b"first"]] * 30, *[[]] * 200)
    greedy, late = connections[:30], connections[30:]
    taken = sum(_fill(aside, each) for each in greedy)
    assert _fill(aside, late[0])
    taken += sum(_fill(aside, each) for each in late)
    assert taken <= SET_ASIDE_BYTES_MAX
    for each in connections:
        each.is_open = False
    assert not aside.take(_PLENTY)
    assert _fill(aside, Connection(0, 0, 0)) == CLIENT_WINDOW_BYTES


def test_the_messages_of_an_ended_connection_are_dropped() -> None:
    aside, connections = _filled([b"a1", b"a2"], [b"b1"])
    connections[0].is_open = False
    assert _take(aside, Budget(1, 0)) == [b"b1"]
    assert not aside
