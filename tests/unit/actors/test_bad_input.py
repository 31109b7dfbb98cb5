"""Invalid input from clients and peers is rejected, or dropped and counted.

It never raises an exception or reaches the Raft log.
"""

from random import Random
from typing import Any

import msgpack
import pytest
from msgspec.structs import astuple, replace

from dkv._errors import Misconfigured
from dkv._ids import ClusterSeed, check_name, parse_members
from dkv._limits import INT_MAX, KIB, RequestLimits
from dkv._packing import pack
from dkv._protocol.ops import OPERATIONS
from dkv_actors.consensus.consensus import Consensus
from dkv_actors.core.cluster import admin_requests
from dkv_actors.core.cluster.admin_requests import AdminRequest
from dkv_actors.core.cluster.identity import ClusterIdentity
from dkv_actors.core.cluster.key_rotation import CertificateChecks
from dkv_actors.core.messages.address import Instant, PeerConnection
from dkv_actors.core.messages.codec import decode_frame, encode_frame
from dkv_actors.core.messages.messages import (
    PEER_PROTOCOL_VERSION,
    AppendEntries,
    ClusterMismatched,
    Envelope,
    FromPeer,
    Heartbeat,
    Hello,
    LogLine,
    MemberAddress,
    PeerList,
    Persist,
    ReadIndex,
    RequestVote,
)
from dkv_actors.core.raft.core import Raft
from dkv_actors.core.raft.settings import RaftSettings
from dkv_actors.core.timing import Timing
from dkv_actors.runtime.logger import configure_logging, log_event
from tests.support.actors.gateway_harness import AutoReadHarness, GatewayHarness
from tests.support.actors.node_logging import configure_logging_with_clock
from tests.support.actors.raft_harness import (
    BOOTSTRAP_CHECKSUM,
    build_entry,
    build_log,
    build_recovered_state,
)
from tests.support.simulator.admin import fake_key, fake_member_certificate

GET = ("get", b"k")
# An error is compared as (code, whether the operation was applied).
BAD_REQUEST = ("bad_request", "no")
TOO_LARGE = ("too_large", "no")


def send_invalid_op(*op: Any) -> tuple[str, str]:
    """Send a request with one operation, and return its error."""
    gateway = GatewayHarness()
    # Protocol version, request id, session, two sequence numbers, timeout in ms, operations.
    gateway.send_frame(msgpack.packb((3, 1, 0, 0, 0, 5, [op])))
    return gateway.error()


# -- Client requests (see also tests/unit/dkv/protocol) --------------------------------------------
@pytest.mark.parametrize(
    "frame",
    [
        b"",
        b"\xc1",
        b"DKV1\1a\x80",
        msgpack.packb({"command": b""}),
        pack((2, 1, 0, 0, 0, 5, [GET])),
        pack((4, 1, 0, 0, 0, 5, [GET])),
    ],
)
def test_unreadable_frame_is_dropped(frame: bytes) -> None:
    gateway = GatewayHarness()
    gateway.send_frame(frame)
    assert gateway.expect_dropped() == "client_messages_malformed"


def test_oversized_request_is_rejected() -> None:
    """For even larger frames, the socket closes the connection before the gateway sees them."""
    limits = RequestLimits()
    assert send_invalid_op("put", b"k", bytes(limits.request_bytes_max)) == TOO_LARGE


@pytest.mark.parametrize("depth", [1, 9, 400])
def test_nested_arrays_never_reach_log(depth: int) -> None:
    nested: Any = b"v"
    for _ in range(depth):
        nested = [nested]
    assert send_invalid_op("put", b"k", nested) == BAD_REQUEST
    gateway = GatewayHarness()
    gateway.send_frame(
        msgpack.packb((3, 1, 3, 1, 1, 5, [("put", b"k", b"v"), ("put", b"k", nested)]))
    )
    assert gateway.error() == BAD_REQUEST


@pytest.mark.parametrize("number", [float("nan"), -0.0, 1.0, True, b"1", "1", 2**63, 2**64 - 1, -1])
def test_integer_argument_must_be_non_negative_int64(number: Any) -> None:
    assert send_invalid_op("put", b"k", b"v", number) == BAD_REQUEST


def test_text_must_be_utf8_but_keys_may_be_any_bytes() -> None:
    for text in (b"\xff\xfe", b"\xed\xa0\x80", b"\xc0\x80"):
        gateway = GatewayHarness()
        # Pack the operation name by hand, because msgpack would not encode invalid UTF-8.
        name = bytes((0xA0 | len(text),)) + text
        gateway.send_frame(b"\x97\x03\1\0\0\0\5\x91\x91" + name)
        assert gateway.error() == ("bad_request", "no")
    for key in (b"\0", b"\xff\xfe", b"\xed\xa0\x80"):
        gateway = GatewayHarness()
        gateway.send(("put", key, b"v"))
        assert gateway.take_actor_message()


def test_unknown_operation_is_rejected() -> None:
    assert send_invalid_op("fly") == ("unsupported", "no")
    for op in (7, None, ["get"], True):
        assert send_invalid_op(op) == BAD_REQUEST


# -- Peer messages ---------------------------------------------------------------------------------
# The bootstrap settings, from which the cluster id is derived.
SEED = ClusterSeed(b"", "token", ("n1", "n2", "n3"))
IDENTITY = ClusterIdentity(SEED, SEED.cluster_id(), bytes(8), "/data/n1")
LEADER_ENVELOPE = Envelope(
    IDENTITY.cluster_id,
    IDENTITY.genesis_checksum,
    "n2",
    disk_id=12,
    boot_id=102,
    to_disk_id=11,
    to_boot_id=101,
    bootstrap_checksum=BOOTSTRAP_CHECKSUM,
)


class ConsensusHarness:
    """Delivers frames from other nodes to the consensus actor of n1."""

    def __init__(self) -> None:
        peer_list = PeerList(tuple(MemberAddress(n, f"{n}:1", f"{n}:2") for n in SEED.names))
        recovered_state = build_recovered_state(1, 1, term=3)
        timing = Timing()
        rng = Random(1)
        self.actor = Consensus(
            Raft(recovered_state, 101, RaftSettings(timing), rng),
            IDENTITY,
            peer_list,
            tuple(map(fake_member_certificate, SEED.names)),
            CertificateChecks(),
            quota_bytes=0,
        )
        self.counters = self.actor.counters
        self.handle([])
        self.initial_state = self.raft_state()

    def handle(self, batch: list[Any]) -> list[tuple[Any, Any]]:
        return self.actor.handle(batch, Instant(us=1_000_000, wall_ms=0))

    def receive(
        self, envelope: Envelope, *messages: Any, key_owner: str = "n2"
    ) -> list[tuple[Any, Any]]:
        """Deliver messages over a connection that is authenticated with the key of `key_owner`."""
        return self.handle([FromPeer(fake_key(key_owner), encode_frame(envelope, messages))])

    def raft_state(self) -> tuple[int, ...]:
        raft = self.actor._raft
        return (
            raft.term,
            raft.voted_for,
            raft.commit_index,
            raft.log.last.index,
            raft.persisted_index,
        )

    def assert_dropped(self, outbox: list[tuple[Any, Any]], counter: str) -> None:
        assert outbox == []
        assert self.raft_state() == self.initial_state
        assert self.counters.as_dict() == {counter: 1}


def sent_to_peers(outbox: list[tuple[Any, Any]]) -> list[Any]:
    frames = [frame for destination, frame in outbox if isinstance(destination, PeerConnection)]
    return [msg for frame in frames for msg in decode_frame(frame)[1]]


# A node that accepted this request would change its term.
HIGH_TERM_VOTE_REQUEST = RequestVote(term=1_000_000, last_index=9_999, last_term=999_999)


def test_valid_message_is_accepted() -> None:
    node = ConsensusHarness()
    assert (
        node.receive(
            LEADER_ENVELOPE,
            Heartbeat(term=3, round=1, commit_index=1, match_index=0, min_match_index=0),
        )
        != []
    )
    assert node.counters.as_dict() == {"leader_changes": 1}


def test_many_responses_are_split_across_frames() -> None:
    """One heartbeat round can confirm thousands of reads, and a step-down can reject as many."""
    requests = [
        FromPeer(fake_key("n2"), encode_frame(LEADER_ENVELOPE, [ReadIndex(n)]))
        for n in range(5_000)
    ]
    assert [response.batch for response in sent_to_peers(ConsensusHarness().handle(requests))] == [
        *range(5_000)
    ]


def test_cluster_mismatch_notice_is_rate_limited() -> None:
    node = ConsensusHarness()
    foreign_envelope = replace(LEADER_ENVELOPE, cluster_id=bytes(16))
    assert [
        type(msg) for msg in sent_to_peers(node.receive(foreign_envelope, HIGH_TERM_VOTE_REQUEST))
    ] == [ClusterMismatched]
    assert sent_to_peers(node.receive(foreign_envelope, HIGH_TERM_VOTE_REQUEST)) == []
    assert node.raft_state() == node.initial_state
    assert node.counters.as_dict() == {"peer_cluster_mismatch": 2}


@pytest.mark.parametrize(
    ("field", "counter"),
    [
        ("genesis_checksum", "peer_cluster_mismatch"),
        ("bootstrap_checksum", "peer_bootstrap_mismatch"),
    ],
)
def test_wrong_genesis_or_bootstrap_checksum_does_not_change_term(field: str, counter: str) -> None:
    node = ConsensusHarness()
    overrides: dict[str, Any] = {field: b"\1" * 8}
    node.receive(replace(LEADER_ENVELOPE, **overrides), HIGH_TERM_VOTE_REQUEST)
    assert node.raft_state() == node.initial_state
    assert node.counters.as_dict() == {counter: 1}


@pytest.mark.parametrize(
    ("field", "counter"),
    [("to_disk_id", "frames_with_wrong_disk_id"), ("to_boot_id", "frames_with_wrong_boot_id")],
)
def test_message_for_other_disk_id_or_boot_id_is_dropped(field: str, counter: str) -> None:
    node = ConsensusHarness()
    overrides: dict[str, Any] = {field: 5}
    outbox = node.receive(replace(LEADER_ENVELOPE, **overrides), HIGH_TERM_VOTE_REQUEST)
    # `Hello` informs the sender of this node's actual ids.
    assert [type(msg) for msg in sent_to_peers(outbox)] == [Hello]
    assert node.raft_state() == node.initial_state
    assert node.counters.as_dict() == {counter: 1}


def test_sender_name_must_match_connection_key() -> None:
    node = ConsensusHarness()
    node.assert_dropped(
        node.receive(LEADER_ENVELOPE, HIGH_TERM_VOTE_REQUEST, key_owner="n3"), "peer_not_member"
    )


@pytest.mark.parametrize(
    ("name", "counter"), [("n9", "peer_not_member"), ("n1", "peer_name_conflict")]
)
def test_impostor_does_not_change_term(name: str, counter: str) -> None:
    """Knowing all the cluster's ids and checksums is not enough."""
    node = ConsensusHarness()
    append = AppendEntries(
        term=1_000_000,
        prev_index=3,
        prev_term=1,
        prev_checksum=build_log(1, 1)[2].checksum,
        entries=(),
        commit_index=3,
        match_index=0,
        min_match_index=0,
    )
    outbox = node.receive(replace(LEADER_ENVELOPE, name=name), append, HIGH_TERM_VOTE_REQUEST)
    node.assert_dropped(outbox, counter)


@pytest.mark.parametrize(
    ("bootstrap_checksum", "counter"),
    [(BOOTSTRAP_CHECKSUM, "peer_disk_unknown"), (bytes(8), "peer_disk_replaced")],
)
def test_unknown_disk_id_does_not_change_term(bootstrap_checksum: bytes, counter: str) -> None:
    node = ConsensusHarness()
    node.receive(
        replace(LEADER_ENVELOPE, disk_id=99, bootstrap_checksum=bootstrap_checksum),
        HIGH_TERM_VOTE_REQUEST,
    )
    assert node.raft_state() == node.initial_state
    assert node.counters.as_dict() == {counter: 1}


@pytest.mark.parametrize("term", [2**41, 2**62, INT_MAX])
def test_term_above_maximum_is_dropped(term: int) -> None:
    node = ConsensusHarness()
    node.assert_dropped(
        node.receive(LEADER_ENVELOPE, RequestVote(term=term, last_index=9, last_term=1)),
        "terms_out_of_range",
    )


PREV_CHECKSUM = build_log(1)[1].checksum


@pytest.mark.parametrize(
    "msg",
    [
        AppendEntries(
            term=3,
            prev_index=0,
            prev_term=0,
            prev_checksum=bytes(8),
            entries=(build_entry(3),),
            commit_index=0,
            match_index=0,
            min_match_index=0,
        ),
        AppendEntries(
            term=3,
            prev_index=2,
            prev_term=1,
            prev_checksum=PREV_CHECKSUM,
            entries=(build_entry(3), build_entry(2)),
            commit_index=0,
            match_index=0,
            min_match_index=0,
        ),
        AppendEntries(
            term=3,
            prev_index=2,
            prev_term=1,
            prev_checksum=PREV_CHECKSUM,
            entries=(build_entry(4),),
            commit_index=0,
            match_index=0,
            min_match_index=0,
        ),
        AppendEntries(
            term=3,
            prev_index=2,
            prev_term=2,
            prev_checksum=PREV_CHECKSUM,
            entries=(build_entry(1),),
            commit_index=0,
            match_index=0,
            min_match_index=0,
        ),
    ],
)
def test_inconsistent_append_truncates_nothing(msg: AppendEntries) -> None:
    node = ConsensusHarness()
    node.assert_dropped(node.receive(LEADER_ENVELOPE, msg), "appends_malformed")


def test_negative_index_is_malformed() -> None:
    node = ConsensusHarness()
    outbox = node.receive(
        LEADER_ENVELOPE,
        AppendEntries(
            term=3,
            prev_index=-1,
            prev_term=0,
            prev_checksum=bytes(8),
            entries=(),
            commit_index=0,
            match_index=0,
            min_match_index=0,
        ),
    )
    node.assert_dropped(outbox, "peer_frame_malformed")


def test_commit_index_is_capped_at_last_matched_entry() -> None:
    node = ConsensusHarness()
    outbox = node.receive(
        LEADER_ENVELOPE,
        AppendEntries(
            term=3,
            prev_index=2,
            prev_term=1,
            prev_checksum=PREV_CHECKSUM,
            entries=(),
            commit_index=999,
            match_index=0,
            min_match_index=0,
        ),
    )
    assert node.actor._raft.commit_index == 2
    assert [msg.commit_index for _destination, msg in outbox if isinstance(msg, Persist)] == [2]


@pytest.mark.parametrize("address", ["n2", "n2:0", "n2:2380/x", "n 2:2380", ":2380"])
def test_join_request_with_invalid_address_is_rejected(address: str) -> None:
    """A member's key may be stolen, and an invalid address in the log would crash every node."""
    fields = {
        "name": "n2",
        "feature_level": 2,
        "disk_id": 12,
        "peer_address": "n2:2380",
        "client_address": "",
    }
    assert (
        admin_requests.read_request(admin_requests.pack_request(AdminRequest("join", fields, "n2")))
        is not None
    )
    for field in ("peer_address", "client_address"):
        invalid_request = admin_requests.pack_request(
            AdminRequest("join", {**fields, field: address}, "n2")
        )
        assert admin_requests.read_request(invalid_request) is None


def test_message_with_non_peer_tag_is_malformed() -> None:
    node = ConsensusHarness()
    # A message begins with a tag that identifies its type. No peer message has the tag 10.
    frame = msgpack.packb(
        (PEER_PROTOCOL_VERSION, astuple(LEADER_ENVELOPE), [(10, 1, 1, True, [b"x"])])
    )
    node.assert_dropped(node.handle([FromPeer(fake_key("n2"), frame)]), "peer_frame_malformed")


# -- Limits, names, logging and authorization ------------------------------------------------------
def test_gateway_rejects_oversized_keys_and_values() -> None:
    limits = RequestLimits()
    for key_size, value_size, expected_error in (
        (limits.key_bytes_max, limits.value_bytes_max, None),
        (limits.key_bytes_max + 1, 0, ("too_large", "no")),
        (1, limits.value_bytes_max + 1, ("too_large", "no")),
    ):
        gateway = GatewayHarness()
        gateway.send(("put", bytes(key_size), bytes(value_size)))
        if expected_error:
            assert gateway.error() == expected_error
        else:
            assert len(gateway.take_actor_message().requests) == 1


@pytest.mark.parametrize(
    "name", ["", ".", "../../x", "a/b", "a\\b", "-a", ".a", "a b", "a\0", "a\n", "é", "n" * 64]
)
def test_node_name_that_is_unsafe_in_paths_is_rejected(name: str) -> None:
    with pytest.raises(Misconfigured):
        check_name(name)
    with pytest.raises(Misconfigured):
        parse_members(f"{name}=10.0.0.1:2380", "--initial-cluster")
    node = ConsensusHarness()
    outbox = node.receive(replace(LEADER_ENVELOPE, name=name), HIGH_TERM_VOTE_REQUEST)
    node.assert_dropped(outbox, "peer_frame_malformed")


CONTROL_TEXT = "n2\x1b[2J\x07\r\n"


def test_control_characters_from_client_are_escaped() -> None:
    gateway = GatewayHarness()
    gateway.send((f"get{CONTROL_TEXT}",))
    message = gateway.responses[0].outcome.error_message
    assert message.isprintable()
    assert repr(CONTROL_TEXT)[1:-1] in message


def test_control_characters_from_peer_are_escaped(
    capsys: pytest.CaptureFixture[str],
) -> None:
    node = ConsensusHarness()
    mismatch = ClusterMismatched((CONTROL_TEXT,), bytes(8), b"")
    outbox = node.receive(replace(LEADER_ENVELOPE, cluster_id=bytes(16)), mismatch)
    log_lines = [msg for _destination, msg in outbox if isinstance(msg, LogLine)]
    configure_logging("n1", "debug")
    for line in log_lines:
        log_event(line.severity, line.reason, line.message)
    stderr = capsys.readouterr().err
    assert "belongs to a different cluster" in stderr
    assert stderr.rstrip("\n").isprintable()


def test_reachability_changes_are_exempt_from_log_rate_limit(
    capsys: pytest.CaptureFixture[str],
) -> None:
    configure_logging_with_clock(lambda: 1_700_000_000)
    for peer in ("n2", "n3"):
        log_event("warning", "unreachable", f"peer {peer}")
        log_event("info", "reachable", f"peer {peer}")
    assert capsys.readouterr().err.count("peer n3") == 2


def test_leader_changes_are_exempt_from_log_rate_limit(
    capsys: pytest.CaptureFixture[str],
) -> None:
    configure_logging_with_clock(lambda: 1_700_000_000)
    # Lines are rate limited per reason (the second argument). "ready" is an ordinary reason.
    for message in ("no leader is known", "n2 leads"):
        log_event("info", "leader", message)
        log_event("info", "ready", message)
    assert capsys.readouterr().err.count("n2 leads") == 1


def test_every_operation_needs_its_required_arguments() -> None:
    for name, kind in OPERATIONS.items():
        if any(argument.required for argument in kind.arguments):
            assert send_invalid_op(name) == BAD_REQUEST


def test_unauthenticated_client_must_present_valid_certificate() -> None:
    gateway = GatewayHarness(secure=True)
    for op in (GET, ("put", b"k", bytes(17 * KIB)), ("nothing",)):
        gateway.send(op, user="key")
        assert gateway.error() == ("certificate_required", "no")
    # A fake certificate has the form name:role:public key, and `user` is the connection's public
    # key. This certificate was issued for a different key.
    gateway.send(("authenticate", b"anna:writer:other"), user="key")
    assert gateway.error() == ("certificate_refused", "no")


@pytest.mark.parametrize(
    ("role", "is_allowed"), [("reader", False), ("writer", True), ("admin", True)]
)
def test_put_requires_writer_or_admin_role(role: str, is_allowed: bool) -> None:
    gateway = AutoReadHarness(secure=True)
    gateway.authenticate("anna", role, "key")
    gateway.send(("put", b"k", b"v"), user="key")
    if is_allowed:
        assert gateway.take_actor_message()
    else:
        assert gateway.error() == ("denied", "no")
