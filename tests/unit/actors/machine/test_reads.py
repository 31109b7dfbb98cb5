"""The state machine answers each read of a batch once, in its place, in letters of bounded size."""

from typing import Any

import pytest

from actors.machine.machine import Machine
from dkv.address import Instant
from dkv.counters import Counters
from dkv.errors import Code
from dkv.kv.reads import OpenRead
from dkv.limits import KIB, READ_ANSWERS_BYTES_MAX, READ_BYTES_MAX
from dkv.messages import Read, ReadAnswered
from dkv.packing import pack
from tests.harness.replica import Replica, answers_of
from tests.harness.stores import MemoryStores


def ask(replica: Replica, reads: list[bytes]) -> list[ReadAnswered]:
    """All letters that answer this batch of reads, in as many turns as it takes."""
    machine = Machine(replica.state, MemoryStores(replica.disk), "n1", 1, Counters())
    machine._startup_check = None  # nothing to check: this replica was never closed
    found: list[ReadAnswered] = []
    batch: list[Any] = [Read(7, 0, 1_000, tuple(reads))]
    while machine.deadline == 0:
        out = [letter for _to, letter in machine.handle(batch, Instant(1, 1))]
        found += [x for x in out if isinstance(x, ReadAnswered)]
        batch = []
    return found


def gets(*keys: bytes) -> bytes:
    return pack([("get", key) for key in keys])


LIST = pack([("list",)])


@pytest.mark.parametrize(
    "reads",
    [
        [gets(b"a")],
        [LIST],
        [gets(b"a"), gets(b"b"), LIST, gets(b"none"), LIST, LIST, gets(b"c")],
        [LIST, gets(b"a")],
        [gets(b"big")] * 9,
        [gets(b"a"), gets(b"big"), gets(b"big"), LIST, gets(b"big"), gets(b"b")],
        [gets(b"a", b"none", b"big", b"b"), gets(b"c")],
    ],
)
def test_each_read_has_its_answer_in_its_place(reads: list[bytes]) -> None:
    replica = Replica()
    for key in (b"a", b"b", b"c"):
        replica.put(key, b"of " + key)
    replica.put(b"big", bytes(20 * KIB))
    letters = ask(replica, reads)
    answers = {}
    for letter in letters:
        assert letter.batch == 7
        assert sum(map(len, letter.answers[:-1])) < READ_ANSWERS_BYTES_MAX
        for position, answer in enumerate(letter.answers, letter.position):
            assert position not in answers
            answers[position] = answer
    expected = [OpenRead(replica.state, read) for read in reads]
    assert [answers[i] for i in range(len(reads))] == [r.answer or r.step() for r in expected]


def test_a_get_after_a_put_is_not_answered_from_the_cache() -> None:
    replica = Replica()
    replica.put(b"a", b"1")
    for value in (b"1", b"2", None, b"3"):
        if value is None:
            replica.do("delete", key=b"a")
        else:
            replica.put(b"a", value)
        for _ in range(2):
            assert replica.value(b"a") == value


def test_the_answer_to_many_gets_is_bounded_and_the_rest_is_handed_back() -> None:
    replica = Replica()
    replica.put(b"big", bytes(READ_BYTES_MAX // 2))
    first, back = ask(replica, [gets(*[b"big"] * 5), gets(b"big")])
    assert (first.position, first.left) == (0, 3)
    assert [answer.code for answer in answers_of(first.answers[0])] == [Code.OK] * 2
    assert back == ReadAnswered(7, 0, ())
