"""Bytes that connections have not taken yet.

They are counted with marks: messages whose release ZeroMQ reports.
"""

from dkv.limits import KIB, MAX_UNSENT_BYTES, MAX_UNSENT_BYTES_PER_CONNECTION, MIB
from dkv_actors.unsent import TRACKING_INTERVAL_BYTES, UnsentResponses
from tests.support.pipes import FakeTracker, Pipe


def test_one_message_per_64_kib_is_marked() -> None:
    unsent = UnsentResponses()
    unsent.principals[b"c"] = ""
    marks = []
    for number in range(100):
        marks.append(unsent.add(b"c", 8 * KIB))
        if marks[-1]:
            unsent.track(b"c", FakeTracker())
        assert marks[-1] == (number % 8 == 7)


def test_small_replies_to_many_connections_are_no_marks() -> None:
    unsent = UnsentResponses()
    pipes = [Pipe(unsent, b"%d" % number) for number in range(10_000)]
    for pipe in pipes:
        pipe.send(100)
        pipe.take_all()
    assert not any(unsent.add(b"%d" % number, 100) for number in range(10_000))


def test_a_connection_is_full_until_it_has_taken_something() -> None:
    unsent = UnsentResponses()
    slow = Pipe(unsent, b"slow")
    quick = Pipe(unsent, b"quick")
    while not unsent.is_full(b"slow"):
        slow.send(100 * KIB)
        quick.send(100 * KIB)
        quick.take(1)
    assert not unsent.is_full(b"quick")
    assert (
        abs(slow.size - MAX_UNSENT_BYTES_PER_CONNECTION) <= 2 * TRACKING_INTERVAL_BYTES + 100 * KIB
    )
    slow.take(2)
    assert not unsent.is_full(b"slow")


def test_small_replies_fill_a_connection_too() -> None:
    unsent = UnsentResponses()
    pipe = Pipe(unsent, b"c")
    for _ in range(MAX_UNSENT_BYTES_PER_CONNECTION // 256 + TRACKING_INTERVAL_BYTES // 256):
        pipe.send(0)
    assert unsent.is_full(b"c")


def crowd(unsent: UnsentResponses, name: str) -> list[Pipe]:
    """Connections of a name that get a MiB each, until they may get no more."""
    pipes: list[Pipe] = []
    while True:
        client = f"{name} {len(pipes)}".encode()
        unsent.principals[client] = name
        if unsent.is_full(client):
            return pipes
        pipes.append(Pipe(unsent, client))
        pipes[-1].send(MIB)


def test_a_name_has_a_quarter_of_what_the_node_may_have_unsent() -> None:
    unsent = UnsentResponses()
    quarter = MAX_UNSENT_BYTES // 4 // MIB
    assert [len(crowd(unsent, name)) for name in "abcde"] == [quarter] * 4 + [quarter // 16]


def test_a_user_far_beyond_its_limit_loses_the_connections_that_hold_most() -> None:
    unsent = UnsentResponses()
    pipes = crowd(unsent, "anna")
    crowd(unsent, "bert")[0].send(30 * MIB)
    pipes[3].send(20 * MIB)
    assert unsent.evict("anna") == []
    pipes[5].send(15 * MIB)
    assert unsent.evict("anna") == [b"anna 3", b"anna 5"]
    assert not unsent.is_full(b"anna 0")


def test_a_name_has_room_again_when_its_other_connections_have_taken_their_replies() -> None:
    unsent = UnsentResponses()
    for pipe in crowd(unsent, "anna"):
        pipe.take_all()
    unsent.refresh()
    unsent.principals[b"new"] = "anna"
    assert not unsent.is_full(b"new")


def test_many_connections_of_a_full_name_get_fewer_small_replies() -> None:
    unsent = UnsentResponses()
    pipes = crowd(unsent, "anna")
    assert not unsent.is_blocked(b"anna 0")
    pipes[0].send(MIB)
    assert unsent.is_blocked(b"anna 0")


def test_a_closed_connection_is_not_full() -> None:
    unsent = UnsentResponses()
    Pipe(unsent, b"c").send(MAX_UNSENT_BYTES_PER_CONNECTION)
    assert unsent.is_full(b"c")
    unsent.drop(b"c")
    assert not unsent.is_full(b"c")
    assert not unsent.add(b"c", MIB)
