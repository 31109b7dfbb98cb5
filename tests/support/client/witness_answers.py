"""Answers of witnesses that a client must not believe. Each function asserts that it does not."""

from dkv._limits import MS
from tests.support.client.client_harness import ClientHarness, SentOperation, build_reply

LEADER = 0
ANSWER = (b"t" * 16, 1)


def find_witness(*, pinned: bool = False) -> ClientHarness:
    """Return a client whose only follower has passed its trial, if it got one."""
    client = ClientHarness(nodes=2, certificate=b"certificate", may_ask_witnesses=not pinned)
    client.leader = "n1"
    client.authenticate()
    client.authenticate()
    client.retries.witnesses.insist()
    for _ in range(9):
        client.start("get")
        client.respond(client.take("get"), None)
    if not pinned:
        client.respond(client.take("witness"), ANSWER)
    client.outcomes.clear()
    return client


def start_read(client: ClientHarness) -> tuple[SentOperation, SentOperation]:
    """Start a read, and return it with its question."""
    client.start("get")
    read = client.take("get")
    assert (read.endpoint, read.message.testimonies) == (LEADER, ANSWER[0])
    return read, client.take("witness")


def assert_read_again(client: ClientHarness) -> None:
    """Check that the held reply is not used, and that the plain read's reply is."""
    client.wait(200 * MS)
    assert not client.outcomes
    (plain,) = (sent for sent in client.sent if sent.name == "get")
    assert not plain.message.testimonies
    client.respond(plain, "fresh")
    assert [result.result for result, _error in client.outcomes] == ["fresh"]
    assert all(question.read is None for question in client.retries.witnesses.questions.values())


def answer_from_another_node(_seed: int = 0) -> None:
    client = find_witness()
    read, question = start_read(client)
    client.respond(read, "stale")
    client.send_replies(LEADER, build_reply(question, ANSWER))
    assert_read_again(client)


def answer_to_an_earlier_question(_seed: int = 0) -> None:
    client = find_witness()
    _earlier_read, earlier_question = start_read(client)
    read, _question = start_read(client)
    client.respond(earlier_question, ANSWER)
    client.respond(earlier_question, ANSWER)
    client.respond(read, "stale")
    assert_read_again(client)


def answer_over_a_new_connection(_seed: int = 0) -> None:
    client = find_witness()
    read, question = start_read(client)
    client.respond(read, "stale")
    client.retries.connected(question.endpoint)  # Its peer has not shown a certificate yet.
    client.respond(question, ANSWER)
    assert_read_again(client)


def answer_of_one_witness_of_two(_seed: int = 0) -> None:
    client = ClientHarness(may_ask_witnesses=True)
    client.leader = "n1"
    client.retries.refresh_members()
    client.flush()
    client.retries.witnesses.insist()
    for _ in range(9):
        client.start("get")
        client.respond(client.take("get"), None)
    for testimony in (b"t", b"u"):
        client.respond(client.take("witness"), (testimony * 16, 2))
    client.outcomes.clear()
    client.start("get")
    read, question, _other_question = (client.take() for _ in range(3))
    client.respond(read, "stale")
    client.respond(question, (read.message.testimonies[:16], 2))
    assert_read_again(client)
