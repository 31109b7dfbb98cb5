"""Calls that share a message: what is gathered, and what is numbered, answered and repeated
together."""

from collections import Counter
from random import Random
from typing import Any

import pytest

from dkv.client.grouping import MAX_GROUP_CALLS
from dkv.errors import (
    Code,
    Compacted,
    ConditionFailed,
    Denied,
    Invalid,
    Unavailable,
    Uncertain,
)
from dkv.limits import KIB, MS, SECOND, SEQUENCE_WINDOW
from tests.support.client_harness import ClientHarness, SentOperation, build_error, build_reply


def opened(nodes: int = 3, **how: Any) -> ClientHarness:
    """A client with an open session. What was sent and answered for it is forgotten."""
    table = ClientHarness(nodes, **how)
    table.respond(table.put())
    table.outcomes.clear()
    table.messages.clear()
    return table


def sizes(table: ClientHarness) -> list[int]:
    """The number of operations in each message sent so far."""
    return [len(message.ops) for _endpoint, message in table.messages]


def kinds(table: ClientHarness) -> list[type | None]:
    """The error of each call that has ended; None: it has a result."""
    return [type(error) if error else None for _answer, error in table.outcomes]


# -- what is gathered -----------------------------------------------------------------------------
def test_calls_started_together_share_a_message() -> None:
    table = opened()
    sent = table.start_together("put", "put", "put")
    assert sizes(table) == [3]
    assert [s.sequence_numbers for s in sent] == [(7, 2, 2), (7, 3, 2), (7, 4, 2)]


def test_deletes_are_sent_apart_from_puts_which_a_full_disk_refuses() -> None:
    table = opened()
    table.start_together("put", "delete", "put", "delete_range")
    names = [[op[0] for op in message.ops] for _endpoint, message in table.messages]
    assert names == [["put", "put"], ["delete", "delete_range"]]


def test_without_pipelining_each_call_has_its_own_message() -> None:
    table = opened(pipeline=False)
    sent = table.start_together("put", "put", "get")
    assert sizes(table) == [1, 1, 1]
    assert len({s.message.id for s in sent}) == 3
    table = ClientHarness(pipeline=False)
    table.start_together("put", "put")
    table.start("put")
    table.open_session()
    assert sizes(table) == [1, 1, 1, 1]


def test_a_message_has_at_most_256_operations_and_about_64_kib() -> None:
    table = opened(1)
    table.start_together(*["get"] * 600)
    assert sizes(table) == [256, 256, 88] == [MAX_GROUP_CALLS, MAX_GROUP_CALLS, 88]
    table.messages.clear()
    table.defer_flush = True
    for kib in (30, 30, 30, 200, 1):
        table.start("put", value=bytes(kib * KIB))
    table.flush()
    assert sizes(table) == [3, 1, 1]


def test_operations_for_which_the_certificate_may_not_suffice_go_alone() -> None:
    table = opened(1)
    sent = table.start_together("put", "compact", "put", "get", "status", "hash")
    names = [[op[0] for op in message.ops] for _endpoint, message in table.messages]
    assert names == [["put", "put"], ["compact"], ["get", "hash"], ["status"]]
    assert {s.sequence_numbers[:2] for s in sent if s.name == "compact"} == {(7, 4)}


def test_writes_that_wait_for_a_session_share_a_message_once_there_is_one() -> None:
    table = ClientHarness()
    table.start_together("put", "put")
    table.start("put")
    table.open_session()
    assert sizes(table) == [1, 3]


def test_a_waiting_write_with_a_short_deadline_ends_in_time() -> None:
    table = ClientHarness()
    table.start("put")
    table.start("put", timeout_us=200 * MS)
    table.wait(210 * MS)
    assert kinds(table) == [Unavailable]
    table.open_session()
    assert sizes(table) == [1, 1]


def test_messages_do_not_exceed_the_session_window() -> None:
    table = opened(1)
    sent = table.start_together(*["put"] * (SEQUENCE_WINDOW + 10))
    assert len(sent) == SEQUENCE_WINDOW
    table.sent.clear()
    table.respond(sent[256], *[1] * 256)
    assert table.sent == []
    table.respond(sent[0], *[1] * 256)
    assert sizes(table)[-1] == 10
    assert table.take().sequence_numbers == (7, SEQUENCE_WINDOW + 2, 2 + 2 * 256)


def test_a_message_that_waits_for_room_is_not_overtaken() -> None:
    table = opened(1)
    sent = table.start_together(*["put"] * (SEQUENCE_WINDOW - 24))
    assert table.start_together(*["put"] * 30, "compact") == []
    table.respond(sent[0], *[1] * 256)
    assert sizes(table)[-2:] == [30, 1]


def test_writes_share_a_message_to_the_leader_and_reads_are_divided() -> None:
    table = ClientHarness()
    table.leader = "n2"
    table.wait(6 * SECOND)
    table.respond(table.put())
    table.messages.clear()
    sent = table.start_together(*["put", "get"] * 48)
    assert {s.endpoint for s in sent if s.name == "put"} == {1}
    assert Counter(s.endpoint for s in sent if s.name == "get") == {0: 16, 1: 16, 2: 16}
    assert sorted(sizes(table)) == [16, 16, 16, 48]


# -- answers --------------------------------------------------------------------------------------
def test_each_call_of_a_message_has_its_own_result_or_error() -> None:
    table = opened(1)
    one, _two, _three = table.start_together("put", "put", "put")
    (alone,) = table.start_together("get")
    replies = build_reply(alone, None), build_reply(one, 5, Code.CONDITION_FAILED, 6)
    table.send_replies(0, *replies)
    answers = [answer and answer[0] for answer, _error in table.outcomes]
    assert (answers, kinds(table)) == ([None, 5, None, 6], [None, None, ConditionFailed, None])
    table.send_replies(0, *replies)
    table.wait(60 * SECOND)
    assert len(table.outcomes) == 4


def test_reads_of_a_message_are_answered_in_pieces_and_the_others_are_sent_again() -> None:
    table = opened()
    one, two, three, _four = table.start_together("get", "get", "get", "get")
    table.respond(three, None)
    table.respond(one, None)
    table.sent.clear()
    table.wait(1_600 * MS)
    again = [table.take("get"), table.take("get")]
    assert (table.sent, sizes(table)) == ([], [4, 2])
    assert again[0].endpoint != two.endpoint
    table.respond(two, None)  # late, but still valid
    table.respond(again[1], None)
    assert len(table.outcomes) == 4
    table.wait(60 * SECOND)
    assert table.sent == []


def test_a_read_that_was_refused_is_sent_again_after_the_others_were_answered() -> None:
    table = opened()
    one, _two, three = table.start_together("get", "get", "get")
    table.respond(one, Code.NO_LEADER, Code.COMPACTED)
    assert kinds(table) == [Compacted]
    table.sent.clear()
    table.wait(600 * MS)
    assert table.sent == []
    table.respond(three, None)
    table.wait(600 * MS)
    table.respond(table.take("get"), None)
    assert (kinds(table), table.sent) == ([Compacted, None, None], [])


# -- messages that are sent again -----------------------------------------------------------------
def test_a_message_of_writes_is_sent_again_as_it_was() -> None:
    table = opened()
    sent = table.start_together("put", "put", "put")
    table.sent.clear()
    table.wait(1_600 * MS)
    again = table.sent[0]
    assert again.message.id != sent[0].message.id
    assert again.message[1:4] == sent[0].message[1:4]
    assert again.message.ops == sent[0].message.ops
    assert again.endpoint != sent[0].endpoint
    table.respond(sent[0], 1, 0, 1)  # late, but still valid
    table.respond(again, 1, 0, 1)
    assert kinds(table) == [None] * 3


def test_a_lost_connection_sends_each_message_again() -> None:
    table = opened(2)
    table.retries.disconnected(1, "gone")
    sent = table.start_together("put", "put")
    table.start("put")
    table.connect(1)
    table.disconnect(sent[0].endpoint)
    assert sizes(table) == [2, 1, 2, 1]


def test_messages_that_found_a_full_pipe_are_sent_later() -> None:
    table = opened()
    table.full = True
    assert table.start_together("put", "put") == []
    table.full = False
    table.wait(100 * MS)
    assert sizes(table) == [2]


def test_a_repeated_refusal_counts_once() -> None:
    """A node that answers twice must not end the attempt that is under way."""
    table = opened()
    one, _two = table.start_together("put", "put")
    table.reject(one, Code.NO_LEADER)
    table.wait(600 * MS)
    sent = len(table.sent)
    table.reject(one, Code.NO_LEADER)
    table.wait(600 * MS)
    assert len(table.sent) == sent


def test_a_message_that_is_refused_as_a_whole_was_not_executed() -> None:
    table = opened(1)
    one, _two, _three = table.start_together("put", "put", "put")
    table.reject(one, Code.DENIED)
    assert kinds(table) == [Denied] * 3


def test_a_refused_retry_leaves_every_write_of_the_message_in_doubt() -> None:
    table = opened()
    table.start_together("put", "put")
    table.sent.clear()
    table.wait(1_600 * MS)
    table.reject(table.take("put"), Code.STALE)
    assert kinds(table) == [Uncertain] * 2


def test_the_error_of_a_single_write_settles_earlier_attempts_too() -> None:
    table = opened()
    table.start_together("put", "put")
    table.sent.clear()
    table.wait(1_600 * MS)
    table.respond(table.take("put"), Code.BAD_REQUEST, 5)
    assert kinds(table) == [Invalid, None]


def test_a_message_refused_for_a_missing_certificate_is_sent_again_after_it() -> None:
    table = ClientHarness(1, certificate=b"text")
    assert table.take().name == "present"
    table.respond(table.put())
    one, two = table.start_together("put", "put")
    table.sent.clear()
    table.reject(one, Code.CERTIFICATE_NEEDED)
    assert [s.name for s in table.sent] == ["present", "put", "put"]
    assert [s.sequence_numbers for s in table.sent[1:]] == [
        one.sequence_numbers,
        two.sequence_numbers,
    ]


# -- calls that end before their message ----------------------------------------------------------
def start_short_and_long(table: ClientHarness) -> list[SentOperation]:
    table.defer_flush = True
    table.start("put", timeout_us=1 * SECOND)
    table.start("put", timeout_us=5 * SECOND, value=b"long")
    table.flush()
    return [table.take("put"), table.take("put")]


def test_a_message_lives_on_when_one_of_its_calls_has_ended() -> None:
    table = opened()
    short, _long = start_short_and_long(table)
    assert short.message.ttl_ms == 5_000
    table.wait(1_300 * MS)
    assert (kinds(table), table.sent) == ([Uncertain], [])
    table.wait(300 * MS)
    again = table.take("put")
    assert (again.sequence_numbers, again.message.ops) == (
        short.sequence_numbers,
        short.message.ops,
    )
    table.respond(again, 5, 6)
    assert kinds(table) == [Uncertain, None]


def test_a_write_that_ended_as_refused_is_never_sent_again() -> None:
    """Its message was certainly not executed, so the other write goes on without it."""
    table = opened()
    short, _long = start_short_and_long(table)
    while not table.outcomes:
        table.reject(short, Code.NO_LEADER)
        table.wait(600 * MS)
        short = table.sent.pop(0)
        table.sent.clear()
    assert kinds(table) == [Unavailable]
    assert short.message.ops == (("put", b"k", b"long"),)
    assert short.sequence_numbers == (7, 4, 4)


def test_a_cancelled_call_stays_in_a_message_that_may_have_been_executed() -> None:
    table = opened()
    table.defer_flush = True
    call = table.start("put")
    table.start("put")
    table.flush()
    table.retries.cancel(call)
    table.sent.clear()
    table.wait(1_600 * MS)
    assert len(table.sent) == 2
    table.respond(table.sent[0], 5, 6)
    assert [answer and answer[0] for answer, _error in table.outcomes] == [6]


# -- random events --------------------------------------------------------------------------------
class Storm:
    """Writes that begin together or apart, and nodes that answer, refuse, stop or disconnect. Each
    write has its own value, by which it is followed."""

    def __init__(self, seed: int) -> None:
        self.dice = Random(seed)
        self.table = opened(pipeline=seed % 4 > 0)
        self.begun = 0
        self.attempts: dict[bytes, list[str]] = {}  # what became of each attempt, by value
        self.outcomes: dict[bytes, list[str]] = {}
        self.sequence_numbers: dict[
            tuple[int, int], bytes
        ] = {}  # of attempts that may have been executed
        self.open: list[SentOperation] = []  # the first operation of each message without an answer

    def begin(self) -> None:
        self.table.defer_flush = True
        for _ in range(self.dice.randint(1, 5)):
            self.begun += 1
            value = b"%d" % self.begun

            def done(answer: Any, error: Any, value: bytes = value) -> None:
                self.outcomes.setdefault(value, []).append("result" if answer else error.applied)

            timeout_us = self.dice.choice((1, 3, 3)) * SECOND
            self.table.retries.start(("put", b"k", value), done, timeout_us)
        self.table.flush()

    def look(self) -> None:
        """Record what was sent. A write that was refused or answered must not be sent again."""
        for sent in self.table.sent:
            value = sent.op[2]
            assert not {"result", "no"} & set(self.outcomes.get(value, ()))
            assert self.sequence_numbers.get(sent.sequence_numbers[:2], value) == value
            if sent.op_index == 0:
                self.open.append(sent)
        self.table.sent.clear()

    def reply(self) -> None:
        self.dice.shuffle(self.open)
        count = self.dice.randint(0, len(self.open))
        now = self.open[:count]
        self.open = self.open[count:]
        for sent in now:
            what = self.dice.choice(("result", "no", "no", "unknown", "silent"))
            self.became(sent, what)
            if what == "result":
                self.table.send_replies(
                    sent.endpoint, build_reply(sent, *[1] * len(sent.message.ops))
                )
            elif what != "silent":
                code = Code.NO_LEADER if what == "no" else Code.TIMEOUT
                error = build_error(code, "no" if what == "no" else "unknown")
                self.table.send_replies(sent.endpoint, (sent.message.id, 0, (error,), 1, ()))
            self.look()

    def became(self, sent: SentOperation, what: str) -> None:
        for place, op in enumerate(sent.message.ops):
            late = op[2] in self.outcomes
            self.attempts.setdefault(op[2], []).append("silent" if late else what)
            if what != "no":
                self.sequence_numbers[sent.message.session, sent.message.first + place] = op[2]

    def hang_up(self) -> None:
        endpoint = self.dice.randrange(3)
        for sent in [s for s in self.open if s.endpoint == endpoint]:
            self.became(sent, "silent")
            self.open.remove(sent)
        self.table.disconnect(endpoint)
        self.look()
        self.table.connect(endpoint)

    def pass_time(self) -> None:
        """Let all timeouts pass. Every open attempt was silent."""
        for sent in self.open:
            self.became(sent, "silent")
        self.open.clear()
        self.table.wait(4 * SECOND)

    def run(self) -> None:
        for _ in range(12):
            self.dice.choice((self.begin, self.reply, self.reply, self.hang_up))()
            self.look()
            self.table.wait(self.dice.randrange(0, 300) * MS)
            self.look()
        for _ in range(3):
            self.pass_time()
            self.look()


@pytest.mark.parametrize("seed", range(60))
def test_every_call_has_one_outcome_that_its_attempts_allow(seed: int) -> None:
    storm = Storm(seed)
    storm.run()
    assert len(storm.outcomes) == storm.begun
    for value, outcomes in storm.outcomes.items():
        (outcome,) = outcomes
        history = storm.attempts.get(value, [])
        if outcome == "result":
            assert "result" in history
        elif outcome == "no":
            assert set(history) <= {"no"}, "definite only if every attempt was refused"
        else:
            assert set(history) - {"no"}


def test_calls_that_reach_no_node_fail_as_unavailable() -> None:
    table = opened()
    for endpoint in range(3):
        table.disconnect(endpoint, "nothing answers there")
    assert table.start_together("put", "put") == []
    table.wait(6 * SECOND)
    assert kinds(table) == [Unavailable, Unavailable]
