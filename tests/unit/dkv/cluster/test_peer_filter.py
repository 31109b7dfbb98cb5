"""The peer filter judges an envelope once, and again after a change of the configuration."""

from dataclasses import replace
from typing import Any

from dkv.cluster.address_book import AddressBook
from dkv.cluster.identity import ClusterIdentity
from dkv.cluster.key_rotation import no_serial
from dkv.cluster.peer_filter import PeerFilter
from dkv.ids import ClusterSeed
from dkv.limits import ClusterLimits
from dkv.messages.address import Instant, Peer
from dkv.messages.codec import encode_frame
from dkv.messages.messages import (
    DiskReplaced,
    Envelope,
    PeerList,
    PreVoteResponse,
    Removed,
    RequestVote,
)
from dkv.raft.configuration import Configuration, ConfigurationHistory, MemberRecord
from tests.support.raft_harness import BOOTSTRAP_CHECKSUM, CONFIG, N2, RaftHarness

CLUSTER = b"c" * 16
GENESIS = b"g" * 8
FOUNDING = ClusterSeed(b"", "", ("n1", "n2", "n3"))
UNFORMED = bytes(8)
LETTER = PreVoteResponse(1, 2, True)


def peer_filter_of(desk: RaftHarness) -> PeerFilter:
    book = AddressBook("n1", 11, desk.raft.config, PeerList(()), no_serial)
    return PeerFilter(
        desk.raft, book, ClusterIdentity(FOUNDING, ClusterLimits(), CLUSTER, GENESIS, "/data/n1")
    )


def envelope(sender: Peer, formed: bytes = BOOTSTRAP_CHECKSUM, to_boot: int = 101) -> Envelope:
    return Envelope(
        CLUSTER, GENESIS, sender.name, sender.disk_id, sender.boot_id, 11, to_boot, formed
    )


def admitted(peer_filter: PeerFilter, envelope: Envelope, letters: list[Any]) -> list[Any]:
    """The letters that the filter admits on a connection without security."""
    return peer_filter.receive(b"", encode_frame(envelope, letters))[1]


def configure(desk: RaftHarness, config: Configuration) -> None:
    desk.raft.config_history = ConfigurationHistory([config])
    desk.raft.config = config


def answers(desk: RaftHarness) -> list[Any]:
    out = desk.raft.outbox
    desk.raft.outbox = []
    return [msg for to, msg in out if isinstance(to, Peer)]


def test_a_disk_that_the_new_configuration_does_not_name_is_refused() -> None:
    """The very same envelope was admitted before."""
    desk = RaftHarness(1, bootstrapped=False)
    peer_filter = peer_filter_of(desk)
    stranger = envelope(Peer("n2", 99, 1), UNFORMED)
    for _ in range(2):
        assert admitted(peer_filter, stranger, [LETTER]) == [LETTER]
    configure(desk, replace(CONFIG, initial_config_index=2, bootstrapped_index=0))
    for _ in range(2):
        assert admitted(peer_filter, stranger, [LETTER]) == []
    assert answers(desk) == [DiskReplaced(False)]
    assert admitted(peer_filter, envelope(N2), [LETTER]) == [LETTER]


def test_a_candidate_must_know_our_formation_once_the_cluster_is_open() -> None:
    desk = RaftHarness(1)
    configure(desk, replace(desk.raft.config, bootstrapped_index=0))
    peer_filter = peer_filter_of(desk)
    other = envelope(N2, b"another!")
    vote = RequestVote(2, 2, 1)
    for _ in range(2):
        assert admitted(peer_filter, other, [vote]) == [vote]
    configure(desk, replace(desk.raft.config, bootstrapped_index=2))
    for _ in range(2):
        assert admitted(peer_filter, other, [vote, LETTER]) == [LETTER]


def test_answers_go_to_the_run_of_a_node_that_was_heard_last() -> None:
    desk = RaftHarness(1)
    peer_filter = peer_filter_of(desk)
    lives = [envelope(N2._replace(boot_id=boot)) for boot in (102, 103)]
    for life, other in ((*lives,), (*reversed(lives),)):
        for _ in range(2):
            assert admitted(peer_filter, life, [LETTER]) == [LETTER]
            assert admitted(peer_filter, other, [LETTER]) == []  # two at a time: one is a copy
            assert desk.raft.peer("n2").boot_id == life.boot_id
        now = desk.raft.now
        desk.raft.now = Instant(now.us + desk.raft.timing.election_us_min, now.wall_ms)


def test_letters_for_an_earlier_run_of_this_node_are_never_admitted() -> None:
    desk = RaftHarness(1)
    peer_filter = peer_filter_of(desk)
    late = envelope(N2, to_boot=100)
    assert admitted(peer_filter, envelope(N2), [LETTER]) == [LETTER]
    for _ in range(2):
        assert admitted(peer_filter, late, [LETTER]) == []
    assert admitted(peer_filter, envelope(N2), [LETTER]) == [LETTER]


def test_a_removed_member_is_told_once_and_never_if_its_name_is_a_member_again() -> None:
    """This node's own name is such a case.

    The node may have joined again, with another certificate.
    """
    desk = RaftHarness(1)
    peer_filter = peer_filter_of(desk)
    keys = {name: name.encode() * 16 for name in ("n1", "n2", "n4")}
    gone = tuple(MemberRecord(name, 90, key=key) for name, key in keys.items())
    without_us = tuple(record for record in CONFIG.records if record.name != "n1")
    configure(desk, replace(CONFIG, records=without_us, removed=gone, index=7))
    for _ in range(2):
        for key in keys.values():
            peer_filter.receive(key, b"not decoded")
    assert desk.raft.outbox == [(Peer("n4", 0, 0), Removed(7, 90))]
    peer_filter.receive(b"n3" * 16, b"decoded")
    assert [desk.counters.get(x) for x in ("peer_was_removed", "peer_frame_malformed")] == [6, 1]
