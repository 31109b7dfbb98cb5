"""Bytes that connections have not taken yet.

They are counted with marks: messages whose release ZeroMQ reports.
"""

from random import Random

from actors.net.unsent import Unsent
from dkv.limits import CONNECTIONS_MAX, KIB, UNSENT_BYTES_OF_A_CLIENT_MAX, UNSENT_MARK_BYTES
from tests.harness.pipes import Mark, Pipe


def test_the_first_message_is_marked_and_then_one_per_64_kib() -> None:
    unsent = Unsent()
    marks = []
    for number in range(100):
        marks.append(unsent.add(b"c", 8 * KIB))
        if marks[-1]:
            unsent.mark(b"c", Mark())
        assert marks[-1] == (number % 8 == 0)


def test_small_replies_to_many_connections_are_no_marks() -> None:
    unsent = Unsent()
    pipes = [Pipe(unsent, b"%d" % number) for number in range(10_000)]
    for pipe in pipes:
        pipe.post(100)
        pipe.take_all()
    assert not any(unsent.add(b"%d" % number, 100) for number in range(10_000))


def test_a_connection_is_full_until_it_has_taken_something() -> None:
    unsent = Unsent()
    slow, quick = Pipe(unsent, b"slow"), Pipe(unsent, b"quick")
    while not unsent.is_full(b"slow"):
        slow.post(100 * KIB)
        quick.post(100 * KIB)
        quick.take(1)
    assert not unsent.is_full(b"quick")
    assert abs(slow.size - UNSENT_BYTES_OF_A_CLIENT_MAX) <= 2 * UNSENT_MARK_BYTES + 100 * KIB
    slow.take(2)
    assert not unsent.is_full(b"slow")


def test_small_replies_fill_a_connection_too() -> None:
    unsent = Unsent()
    pipe = Pipe(unsent, b"c")
    for _ in range(UNSENT_BYTES_OF_A_CLIENT_MAX // 256):
        pipe.post(0)
    assert unsent.is_full(b"c")


def test_only_closed_connections_are_forgotten() -> None:
    """A connection may be forgotten with less than one mark unsent.

    It is counted again from its next message.
    """
    unsent, dice = Unsent(), Random(1)
    slow = Pipe(unsent, b"slow")
    lazy = Pipe(unsent, b"lazy")
    for number in range(20_000):
        visitor = Pipe(unsent, b"%d" % number)
        visitor.post(dice.randrange(2 * UNSENT_MARK_BYTES))
        visitor.take_all()
        if number % 100 == 0:
            slow.post(100 * KIB)
            lazy.take_all()  # what it is sent next is less than a mark
            lazy.post(10 * KIB)
    assert len(unsent._lines) <= CONNECTIONS_MAX
    assert unsent.is_full(b"slow")
    assert not unsent.is_full(b"lazy")
    lazy.take_all()
    for _ in range(1 + UNSENT_BYTES_OF_A_CLIENT_MAX // (100 * KIB)):
        lazy.post(100 * KIB)
    assert unsent.is_full(b"lazy")


def test_a_closed_connection_is_not_full() -> None:
    unsent = Unsent()
    Pipe(unsent, b"c").post(UNSENT_BYTES_OF_A_CLIENT_MAX)
    assert unsent.is_full(b"c")
    unsent.drop(b"c")
    assert not unsent.is_full(b"c")
