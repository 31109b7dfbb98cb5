"""The order in which the client port passes on the messages that it has set aside."""

from actors.net.connections import Connection
from actors.net.mailbox import Budget
from actors.net.set_aside import SetAside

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
    assert [each.set_aside for each in connections] == [4, 0, 4]
    assert _take(aside, Budget(100, 2)) == [b"c1", b"a2"]
    assert _take(aside, _PLENTY) == [b"c2", b"a3"]
    assert not aside


def test_small_messages_that_spend_the_budget_cannot_stop_large_ones() -> None:
    aside, _connections = _filled([b"a1", b"a2"])
    assert _take(aside, Budget(0, -5)) == [b"a1"]


def test_the_messages_of_an_ended_connection_are_dropped() -> None:
    aside, connections = _filled([b"a1", b"a2"], [b"b1"])
    connections[0].is_open = False
    assert _take(aside, Budget(1, 0)) == [b"b1"]
    assert not aside
