"""Who has to wait because the port has not read what it sent, and who is ended."""

from actors.net.connections import Connection
from actors.net.descriptors import Traffic
from actors.net.unread import Unread
from dkv.limits import KIB, MIB, MS, SECOND, UNREAD_BYTES_MAX, UNREAD_BYTES_OF_A_CONNECTION_MAX

_LOOK_US = 50 * MS


class Port:
    """Connections with what the kernel has received and acknowledged on each."""

    def __init__(self, count: int = 1) -> None:
        self.connections = [Connection(number, number, 0) for number in range(count)]
        self.received = [0] * count
        self.acked = [0] * count
        self.resident = 100 * MIB
        self.now_us = 0
        self.unread = Unread(lambda n: Traffic(self.acked[n], self.received[n]), self._resident)

    def _resident(self) -> int:
        return self.resident

    def look(self, after_us: int = _LOOK_US) -> tuple[list[int], list[int], list[int]]:
        """The descriptors of those to pause, to resume and to end."""
        self.now_us += after_us
        pause, resume, end = (
            [connection.descriptor for connection in each]
            for each in self.unread.look(self.connections, self.now_us)
        )
        return pause, resume, end


def test_a_connection_waits_until_half_is_read() -> None:
    port = Port()
    port.received[0] = UNREAD_BYTES_OF_A_CONNECTION_MAX
    assert port.look() == ([], [], [])
    port.received[0] += MIB
    assert port.look() == ([0], [], [])
    port.connections[0].read = port.received[0] // 3
    assert port.look() == ([], [], [])
    port.connections[0].read = port.received[0] // 2 + MIB
    assert port.look() == ([], [0], [])


def test_who_has_sent_what_cannot_be_read_is_ended() -> None:
    port = Port()
    port.look()
    port.received[0] = 2 * UNREAD_BYTES_OF_A_CONNECTION_MAX
    assert port.look() == ([0], [], [])
    looks = 1
    while port.look() == ([], [], []):
        looks += 1
        assert looks < 1_000
    assert looks * _LOOK_US >= 5 * SECOND


def test_who_is_read_slowly_is_not_ended() -> None:
    port = Port()
    port.received[0] = 2 * UNREAD_BYTES_OF_A_CONNECTION_MAX
    assert port.look() == ([0], [], [])
    for _ in range(1_000):
        port.connections[0].read += 100
        assert port.look() == ([], [], [])


def test_what_is_set_aside_is_unread_and_its_sender_is_not_ended() -> None:
    port = Port()
    connection = port.connections[0]
    port.received[0] = connection.read = connection.set_aside = 2 * UNREAD_BYTES_OF_A_CONNECTION_MAX
    assert port.look() == ([0], [], [])
    for _ in range(1_000):
        assert port.look() == ([], [], [])
    connection.set_aside = 0
    assert port.look() == ([], [0], [])


def test_heartbeats_are_not_unread() -> None:
    """A month of them, with an answer to each."""
    port = Port()
    for _ in range(30):
        port.received[0] += 24 * 3_600 * 42
        port.acked[0] += 24 * 3_600 * 40
        assert port.look(24 * 3_600 * SECOND) == ([], [], [])


def test_what_is_sent_slowly_and_not_answered_is_unread() -> None:
    port = Port()
    days = 0
    while port.look(24 * 3_600 * SECOND) == ([], [], []):
        port.received[0] += 24 * 3_600 * 42
        days += 1
        assert days < 30


def test_all_together_have_a_bound() -> None:
    port = Port(100)
    port.received = [UNREAD_BYTES_MAX // 50] * 99 + [KIB]
    assert port.look() == (list(range(99)), [], [])


def test_connections_are_looked_at_only_when_the_memory_grows() -> None:
    port = Port()
    port.look()
    assert not port.unread.is_due(SECOND)
    port.resident += 20 * MIB
    assert port.unread.is_due(2 * SECOND)
    port.look()  # it was for something else
    assert not port.unread.is_due(3 * SECOND)


def test_thousands_of_connections_are_looked_at_more_seldom() -> None:
    port = Port()
    port.resident = 0  # it is not known
    assert port.unread.is_due(SECOND)
    port.unread.took(SECOND, SECOND + 100 * MS)
    assert not port.unread.is_due(SECOND + 900 * MS)
    assert port.unread.is_due(2 * SECOND)
