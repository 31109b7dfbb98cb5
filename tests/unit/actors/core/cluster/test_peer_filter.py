"""The peer filter, which authenticates frames from other nodes before Raft sees them.

The filter caches its decision for an envelope, so the tests send each frame twice.

The node under test is n1, with disk id 11 and boot id 101.
"""

from dataclasses import replace
from typing import Any

import pytest

from dkv._ids import ClusterSeed
from dkv_actors.core.cluster.address_book import AddressBook
from dkv_actors.core.cluster.identity import ClusterIdentity
from dkv_actors.core.cluster.key_rotation import CertificateChecks
from dkv_actors.core.cluster.peer_filter import PeerFilter
from dkv_actors.core.messages.address import Instant, Peer
from dkv_actors.core.messages.codec import encode_frame
from dkv_actors.core.messages.messages import (
    DiskReplaced,
    Envelope,
    PeerList,
    PreVoteResponse,
    Removed,
    RequestVote,
)
from dkv_actors.core.raft.configuration import Configuration, ConfigurationHistory, MemberRecord
from tests.support.actors.raft_harness import BOOTSTRAP_CHECKSUM, CONFIG, N2, RaftHarness

CLUSTER_ID = b"c" * 16
GENESIS_CHECKSUM = b"g" * 8
SEED = ClusterSeed(b"", "", ("n1", "n2", "n3"))
NO_BOOTSTRAP_CHECKSUM = bytes(8)
MESSAGE = PreVoteResponse(term=1, requested_term=2, granted=True)


def create_filter(harness: RaftHarness) -> PeerFilter:
    address_book = AddressBook("n1", 11, harness.raft.config, PeerList(()), (), CertificateChecks())
    return PeerFilter(
        harness.raft,
        address_book,
        ClusterIdentity(SEED, CLUSTER_ID, GENESIS_CHECKSUM, "/data/n1"),
    )


def build_envelope(
    sender: Peer, bootstrap_checksum: bytes = BOOTSTRAP_CHECKSUM, to_boot_id: int = 101
) -> Envelope:
    return Envelope(
        CLUSTER_ID,
        GENESIS_CHECKSUM,
        sender.name,
        sender.disk_id,
        sender.boot_id,
        to_disk_id=11,
        to_boot_id=to_boot_id,
        bootstrap_checksum=bootstrap_checksum,
    )


def filter_messages(peer_filter: PeerFilter, envelope: Envelope, messages: list[Any]) -> list[Any]:
    """Return the messages that the filter accepts on an insecure connection."""
    _sender, accepted_messages = peer_filter.receive(b"", encode_frame(envelope, messages))
    return accepted_messages


def configure(harness: RaftHarness, config: Configuration) -> None:
    harness.raft.config_history = ConfigurationHistory([config])
    harness.raft.config = config


def take_responses(harness: RaftHarness) -> list[Any]:
    outbox = harness.raft.outbox
    harness.raft.outbox = []
    return [msg for destination, msg in outbox if isinstance(destination, Peer)]


def test_configuration_change_rejects_previously_accepted_disk_id() -> None:
    """The cached decision must not outlive the configuration."""
    harness = RaftHarness(1, bootstrapped=False)
    peer_filter = create_filter(harness)
    unknown_sender = build_envelope(Peer("n2", disk_id=99, boot_id=1), NO_BOOTSTRAP_CHECKSUM)
    for _ in range(2):
        assert filter_messages(peer_filter, unknown_sender, [MESSAGE]) == [MESSAGE]
    configure(harness, replace(CONFIG, initial_config_index=2, bootstrapped_index=0))
    for _ in range(2):
        assert filter_messages(peer_filter, unknown_sender, [MESSAGE]) == []
    assert take_responses(harness) == [DiskReplaced(is_bootstrapped=False)]
    assert filter_messages(peer_filter, build_envelope(N2), [MESSAGE]) == [MESSAGE]


def test_candidate_needs_matching_bootstrap_checksum_after_bootstrap() -> None:
    harness = RaftHarness(1)
    configure(harness, replace(harness.raft.config, bootstrapped_index=0))
    peer_filter = create_filter(harness)
    other_sender = build_envelope(N2, b"another!")
    vote = RequestVote(term=2, last_index=2, last_term=1)
    for _ in range(2):
        assert filter_messages(peer_filter, other_sender, [vote]) == [vote]
    configure(harness, replace(harness.raft.config, bootstrapped_index=2))
    for _ in range(2):
        assert filter_messages(peer_filter, other_sender, [vote, MESSAGE]) == [MESSAGE]


def test_only_one_process_per_disk_id_is_accepted_at_a_time() -> None:
    harness = RaftHarness(1)
    peer_filter = create_filter(harness)
    first = build_envelope(N2._replace(boot_id=102))
    second = build_envelope(N2._replace(boot_id=103))
    for active_sender, other_sender in ((first, second), (second, first)):
        for _ in range(2):
            assert filter_messages(peer_filter, active_sender, [MESSAGE]) == [MESSAGE]
            # If two processes are active at once, one runs on a copy of the data directory.
            assert filter_messages(peer_filter, other_sender, [MESSAGE]) == []
            assert harness.raft.peer("n2").boot_id == active_sender.boot_id
        now = harness.raft.now
        harness.raft.now = Instant(now.us + harness.raft.timing.election_us_min, now.wall_ms)


def test_messages_for_previous_boot_id_are_dropped() -> None:
    harness = RaftHarness(1)
    peer_filter = create_filter(harness)
    stale_envelope = build_envelope(N2, to_boot_id=100)
    assert filter_messages(peer_filter, build_envelope(N2), [MESSAGE]) == [MESSAGE]
    for _ in range(2):
        assert filter_messages(peer_filter, stale_envelope, [MESSAGE]) == []
    assert filter_messages(peer_filter, build_envelope(N2), [MESSAGE]) == [MESSAGE]


def test_removed_member_is_notified_once_unless_its_name_is_in_use() -> None:
    """This node's own name counts as in use: it may have rejoined with a new certificate."""
    harness = RaftHarness(1)
    peer_filter = create_filter(harness)
    keys = {name: name.encode() * 16 for name in ("n1", "n2", "n4")}
    removed_members = tuple(MemberRecord(name, 90, key=key) for name, key in keys.items())
    other_members = tuple(record for record in CONFIG.records if record.name != "n1")
    configure(harness, replace(CONFIG, records=other_members, removed=removed_members, index=7))
    for _ in range(2):
        for key in keys.values():
            peer_filter.receive(key, b"not decoded")
    assert harness.raft.outbox == [(Peer("n4", disk_id=0, boot_id=0), Removed(index=7))]
    peer_filter.receive(b"n3" * 16, b"decoded")
    assert [
        harness.counters.get(counter) for counter in ("peer_removed", "peer_frame_malformed")
    ] == [6, 1]


@pytest.mark.parametrize("version", [2, 3])
def test_peer_of_an_older_release_is_ignored_and_named_in_the_log(version: int) -> None:
    harness = RaftHarness(1)
    frame_from_n1 = bytes.fromhex(
        f"93{version:02x}98c410000102030405060708090a0b0c0d0e0fc4080101010101010101a26e31cf4000000000"
        "000000030400c408020202020202020291925cc3"
    )
    _sender, messages = create_filter(harness).receive(b"k" * 32, frame_from_n1)
    [(_receiver, line)] = harness.raft.outbox
    assert (messages, line.reason) == ([], "peer_version")
    assert "peer n1: it runs an older release of dkv" in line.message
