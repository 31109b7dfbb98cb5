"""Tests for how the client finds out that a silent leader has been replaced."""

import pytest

from dkv._errors import Code, Uncertain
from dkv._limits import MS, SECOND
from dkv.client._engine.grouping import Call
from dkv.client._engine.leader_probe import SILENCE_US
from tests.support.client.client_harness import NODES, ClientHarness, SentOperation

N1, N2, N3 = range(3)


def report(client: ClientHarness, probe: SentOperation, leader: str, term: int) -> None:
    result = {"node": NODES[probe.endpoint], "leader": leader, "term": term, "members": ()}
    client.respond(probe, result)
    client.wait(0)


def client_of_n1(nodes: int = 3) -> ClientHarness:
    """Return a client that knows n1 as the leader of term 5."""
    client = ClientHarness(nodes, silent=True)
    while client.sent:
        report(client, client.take("members"), "n1", 5)
    return client


def replace_silent_leader(client: ClientHarness) -> None:
    client.wait(SILENCE_US)
    report(client, client.take("members"), "n2", 6)


def test_write_moves_unchanged_and_later_calls_avoid_the_old_leader() -> None:
    client = client_of_n1()
    first = client.put()
    replace_silent_leader(client)
    second = client.take("put")
    assert (first.endpoint, second.endpoint) == (N1, N2)
    assert second.sequence_numbers == first.sequence_numbers
    for _ in NODES:
        client.start("status")
    assert {sent.endpoint for sent in client.sent} == {N2, N3}
    client.reject(second, Code.SESSION_LOST)
    assert isinstance(client.error, Uncertain)


def test_pinned_and_unrepeatable_calls_keep_waiting() -> None:
    client = client_of_n1()
    client.start("status", only=N1)
    client.defer_flush = True
    call = client.start("compact")
    assert call.group is not None
    call.group.needs_session = False
    call.group.is_retry_safe = False
    client.flush()
    assert [client.take().endpoint for _ in range(2)] == [N1, N1]
    replace_silent_leader(client)
    assert client.sent == []
    assert client.outcomes == []


@pytest.mark.parametrize(("leader", "term"), [("n1", 5), ("n1", 6), ("", 6), ("n3", 4)])
def test_write_stays_unless_a_newer_leader_is_reported(leader: str, term: int) -> None:
    client = client_of_n1()
    client.put()
    client.wait(SILENCE_US)
    report(client, client.take("members"), leader, term)
    assert client.sent == []
    assert client.retries.nodes.leader == "n1"


def test_error_from_lagging_node_does_not_restore_the_old_leader() -> None:
    client = client_of_n1()
    client.put()
    replace_silent_leader(client)
    client.respond(client.take("put"))
    client.start("status", only=N3)
    client.reject(client.take("status"), Code.BUSY, leader="n1")
    assert client.retries.nodes.leader == "n2"


def test_terms_start_over_in_a_recreated_cluster() -> None:
    client = client_of_n1()
    for endpoint in (N1, N2, N3):
        client.disconnect(endpoint)
    client.connect(N2)
    report(client, client.take("members"), "n2", 1)
    assert client.retries.nodes.leader == "n2"


@pytest.mark.parametrize("is_alive", [False, True])
def test_long_poll_leaves_a_deposed_leader_only_if_it_is_silent(is_alive: bool) -> None:
    client = client_of_n1()
    client.retries.begin(Call(("get", b"k"), lambda *_: None, SECOND, wait_us=30 * SECOND))
    client.flush()
    assert client.take("get").endpoint == N1
    client.wait(2 * SECOND)
    assert client.sent == []
    client.connect(N3)
    report(client, client.take("members"), "n2", 6)
    probe = client.take("members")
    assert probe.endpoint == N1
    if is_alive:
        report(client, probe, "n2", 6)
    client.wait(SILENCE_US)
    assert [sent.endpoint for sent in client.sent] == ([] if is_alive else [N2])


def test_leader_that_responds_to_other_calls_causes_no_probes() -> None:
    client = client_of_n1()
    client.put()
    for _ in range(7):
        client.wait(200 * MS)
        assert client.sent == []
        client.respond(client.put())


@pytest.mark.parametrize(("nodes", "asked"), [(1, []), (3, [N2, N3])])
def test_each_other_node_has_at_most_one_probe_outstanding(nodes: int, asked: list[int]) -> None:
    client = client_of_n1(nodes)
    client.put()
    client.wait(SECOND)
    assert sorted(sent.endpoint for sent in client.sent) == asked


def test_probes_back_off_while_the_leader_is_slow() -> None:
    client = client_of_n1()

    def count_probes_during_slow_writes() -> int:
        client.start_together("put", "delete")
        writes = [sent for sent in client.sent if sent.name != "members"]
        client.sent = [sent for sent in client.sent if sent.name == "members"]
        count = 0
        for _ in range(100):
            client.wait(10 * MS)
            while client.sent:
                report(client, client.take("members"), "n1", 5)
                count += 1
        for write in writes:
            client.respond(write)
        return count

    client.respond(client.put())
    counts = [count_probes_during_slow_writes() for _ in range(10)]
    assert 20 < counts[0] <= 32
    assert max(counts[3:]) == 1
    client.wait(20 * SECOND)
    assert count_probes_during_slow_writes() > 20


def test_write_refused_by_a_closed_socket_moves_without_backoff() -> None:
    client = client_of_n1()
    client.respond(client.put())
    client.full = True
    client.start("put")
    client.full = False
    client.disconnect(N1)
    assert client.take("put").endpoint != N1


def test_client_soon_finds_the_successor_of_a_crashed_leader() -> None:
    client = client_of_n1()
    client.put()
    client.disconnect(N1)
    client.respond(client.take("put"))
    client.wait(500 * MS)
    client.respond(client.put())
    report(client, client.take("members"), "n3", 6)
    assert {client.put().endpoint for _ in NODES} == {N3}
