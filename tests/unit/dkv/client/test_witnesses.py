"""Tests which answers of witnesses a client believes. The simulator tests whole clusters."""

from collections.abc import Callable

import pytest

from dkv._errors import Code
from dkv._limits import MS
from tests.support.client.client_harness import build_reply
from tests.support.client.witness_answers import (
    ANSWER,
    LEADER,
    answer_from_another_node,
    answer_of_one_witness_of_two,
    answer_over_a_new_connection,
    answer_to_an_earlier_question,
    assert_read_again,
    find_witness,
    start_read,
)


@pytest.mark.parametrize(
    "scenario",
    [
        answer_from_another_node,
        answer_to_an_earlier_question,
        answer_over_a_new_connection,
        answer_of_one_witness_of_two,
    ],
)
def test_answer_does_not_confirm_the_read(scenario: Callable[[], None]) -> None:
    scenario()


@pytest.mark.parametrize("answer", [(b"u" * 16, 1), (b"", 0), Code.BUSY, None, (ANSWER[0],), 7])
def test_other_answer_refutes_the_reply(answer: object) -> None:
    client = find_witness()
    read, question = start_read(client)
    client.respond(question, answer)
    client.respond(read, "stale")
    assert_read_again(client)


@pytest.mark.parametrize("is_reply_first", [False, True])
@pytest.mark.parametrize("result", ["value", Code.DENIED, Code.COMPACTED])
def test_outcome_is_reported_once_both_have_arrived(result: object, is_reply_first: bool) -> None:
    client = find_witness()
    read, question = start_read(client)
    replies = [(read, result), (question, ANSWER)]
    first, second = replies if is_reply_first else reversed(replies)
    client.respond(*first)
    assert not client.outcomes
    client.respond(*second)
    ((response, error),) = client.outcomes
    assert (error.code if error else response.result) == result
    assert not client.sent


def test_denial_of_the_whole_message_is_held_back() -> None:
    client = find_witness()
    read, _question = start_read(client)
    client.reject(read, Code.DENIED)
    assert_read_again(client)


def test_reply_that_the_node_has_confirmed_needs_no_witness() -> None:
    client = find_witness()
    read, _question = start_read(client)
    client.send_replies(LEADER, (*build_reply(read, "value"), None, True))
    assert client.outcomes[0][0].result == "value"
    assert not client.retries.witnesses.questions


def test_cancelled_read_leaves_nothing_behind() -> None:
    client = find_witness()
    call = client.start("get")
    read, question = client.take("get"), client.take("witness")
    client.respond(read, "value")
    client.retries.cancel(call)
    assert not client.retries.witnesses.questions
    client.respond(question, ANSWER)
    client.wait(200 * MS)
    assert not client.outcomes
    assert not client.sent


def test_pinned_client_asks_no_questions() -> None:
    assert not find_witness(pinned=True).sent
