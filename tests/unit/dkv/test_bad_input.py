"""Bad input, row by row: from clients and from peers.

Each case ends as a refusal with a code or as a counted drop; nothing raises, nothing reaches the
log.
"""

from random import Random
from typing import Any

import msgpack
import pytest
from msgspec.structs import astuple, replace

from dkv.cluster import admin_requests
from dkv.cluster.admin_requests import AdminRequest
from dkv.cluster.identity import ClusterIdentity
from dkv.errors import Misconfigured
from dkv.ids import ClusterSeed, check_name, parse_members
from dkv.limits import INT_MAX, KIB, ClusterLimits, Timing
from dkv.messages.address import Instant, PeerConnection
from dkv.messages.codec import decode_frame, encode_frame
from dkv.messages.messages import (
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
from dkv.packing import pack
from dkv.protocol.ops import OPERATIONS
from dkv.raft.core import Raft
from dkv.raft.settings import RaftSettings
from dkv_actors.consensus.consensus import Consensus
from dkv_actors.process.logger import configure_logging, log_event
from tests.support.gateway_harness import GatewayHarness
from tests.support.node_logging import configure_logging_with_clock
from tests.support.raft_harness import (
    BOOTSTRAP_CHECKSUM,
    build_entry,
    build_log,
    build_recovered_state,
)
from tests.support.simulator.admin import fake_key

GET = ("get", b"k")
BAD_REQUEST = ("bad_request", "no")
TOO_LARGE = ("too_large", "no")


def refused(*op: Any) -> tuple[str, str]:
    """How an operation is refused that is alone in its message."""
    front = GatewayHarness()
    front.send_frame(msgpack.packb((2, 1, 0, 0, 0, 5, [op])))
    return front.error()


# -- messages of clients (tests/unit/dkv/protocol has more) --------------------------------------------
@pytest.mark.parametrize(
    "frame",
    [
        b"",
        b"\xc1",
        b"DKV1\1a\x80",
        msgpack.packb({"command": b""}),
        pack((1, 1, 0, 0, 0, 5, [GET])),
    ],
)
def test_row_01_what_is_no_message_is_dropped(frame: bytes) -> None:
    front = GatewayHarness()
    front.send_frame(frame)
    assert front.expect_dropped() == "client_messages_malformed"


def test_row_02_a_message_beyond_its_limit_is_refused() -> None:
    """Still larger frames make the port close their connection."""
    limits = ClusterLimits()
    assert refused("put", b"k", bytes(limits.request_bytes_max)) == TOO_LARGE


@pytest.mark.parametrize("depth", [1, 9, 400])
def test_row_07_nested_arrays_never_reach_the_log(depth: int) -> None:
    nested: Any = b"v"
    for _ in range(depth):
        nested = [nested]
    assert refused("put", b"k", nested) == BAD_REQUEST
    front = GatewayHarness()
    front.send_frame(
        msgpack.packb((2, 1, 3, 1, 1, 5, [("put", b"k", b"v"), ("put", b"k", nested)]))
    )
    assert front.error() == BAD_REQUEST


@pytest.mark.parametrize("number", [float("nan"), -0.0, 1.0, True, b"1", "1", 2**63, 2**64 - 1, -1])
def test_row_11_only_integers_that_sqlite_can_hold_are_accepted(number: Any) -> None:
    assert refused("put", b"k", b"v", number) == BAD_REQUEST


def test_row_14_text_must_be_utf_8_and_a_key_may_be_any_bytes() -> None:
    for text in (b"\xff\xfe", b"\xed\xa0\x80", b"\xc0\x80"):
        front = GatewayHarness()
        name = bytes((0xA0 | len(text),)) + text
        front.send_frame(b"\x97\x02\1\0\0\0\5\x91\x91" + name)
        assert front.error() == ("bad_request", "no")
    for key in (b"\0", b"\xff\xfe", b"\xed\xa0\x80"):
        front = GatewayHarness()
        front.send(("put", key, b"v"))
        assert front.take_actor_message()


def test_row_15_an_unknown_operation_is_refused() -> None:
    assert refused("fly") == ("unsupported", "no")
    for op in (7, None, ["get"], True):
        assert refused(op) == BAD_REQUEST


# -- peers ---------------------------------------------------------------------------------------
FOUNDING = ClusterSeed(b"", "token", ("n1", "n2", "n3"))
CHARTER = ClusterIdentity(FOUNDING, ClusterLimits(), FOUNDING.cluster_id(), bytes(8), "/data/n1")
LEADER = Envelope(
    CHARTER.cluster_id, CHARTER.genesis_checksum, "n2", 12, 102, 11, 101, BOOTSTRAP_CHECKSUM
)


class Peering:
    """The consensus actor of n1. It is given frames of other nodes."""

    def __init__(self) -> None:
        peer_list = PeerList(
            tuple(MemberAddress(n, f"{n}:1", fake_key(n), f"{n}:2") for n in FOUNDING.names)
        )
        start = build_recovered_state(1, 1, term=3)
        timing = Timing()
        rng = Random(1)
        self.actor = Consensus(Raft(start, 101, RaftSettings(timing), rng), CHARTER, peer_list)
        self.counters = self.actor.counters
        self.handle([])
        self.before = self.status()

    def handle(self, batch: list[Any]) -> list[tuple[Any, Any]]:
        return self.actor.handle(batch, Instant(1_000_000, 0))

    def take(self, envelope: Envelope, *letters: Any, whose: str = "n2") -> list[tuple[Any, Any]]:
        """Handle these letters, sent over a connection with the key of `whose`."""
        return self.handle([FromPeer(fake_key(whose), encode_frame(envelope, letters))])

    def status(self) -> tuple[int, ...]:
        raft = self.actor._raft
        return (
            raft.term,
            raft.voted_for,
            raft.commit_index,
            raft.tail.last.index,
            raft.persisted_index,
        )

    def only_counted(self, out: list[tuple[Any, Any]], counter: str) -> None:
        assert out == []
        assert self.status() == self.before
        assert self.counters.as_dict() == {counter: 1}


def answers(out: list[tuple[Any, Any]]) -> list[Any]:
    frames = [frame for to, frame in out if isinstance(to, PeerConnection)]
    return [msg for frame in frames for msg in decode_frame(frame)[1]]


HUGE = RequestVote(1_000_000, 9_999, 999_999)


def test_a_correct_letter_is_accepted() -> None:
    peering = Peering()
    assert peering.take(LEADER, Heartbeat(3, 1, 1, 0, 0)) != []
    assert peering.counters.as_dict() == {}


def test_more_answers_than_a_frame_may_hold_are_sent_in_several() -> None:
    """One round can confirm thousands of batches of reads, and one step-down refuse them."""
    asked = [FromPeer(fake_key("n2"), encode_frame(LEADER, [ReadIndex(n)])) for n in range(5_000)]
    assert [refused.batch for refused in answers(Peering().handle(asked))] == [*range(5_000)]


def test_row_16_another_cluster_is_told_the_difference_once_per_second() -> None:
    peering = Peering()
    stranger = replace(LEADER, cluster_id=bytes(16))
    assert [type(x) for x in answers(peering.take(stranger, HUGE))] == [ClusterMismatched]
    assert answers(peering.take(stranger, HUGE)) == []
    assert peering.status() == peering.before
    assert peering.counters.as_dict() == {"peer_of_another_cluster": 2}


@pytest.mark.parametrize(
    ("field", "counter"),
    [
        ("genesis_checksum", "peer_of_another_cluster"),
        ("bootstrap_checksum", "letter_of_another_formation"),
    ],
)
def test_row_16_another_genesis_or_formation_changes_no_term(field: str, counter: str) -> None:
    peering = Peering()
    changed: dict[str, Any] = {field: b"\1" * 8}
    peering.take(replace(LEADER, **changed), HUGE)
    assert peering.status() == peering.before
    assert peering.counters.as_dict() == {counter: 1}


@pytest.mark.parametrize(
    ("field", "counter"),
    [("to_disk_id", "letter_for_another_disk"), ("to_boot_id", "letter_for_another_boot")],
)
def test_row_16_a_letter_for_another_disk_or_boot_is_dropped(field: str, counter: str) -> None:
    peering = Peering()
    changed: dict[str, Any] = {field: 5}
    out = peering.take(replace(LEADER, **changed), HUGE)
    assert [type(msg) for msg in answers(out)] == [Hello]
    assert peering.status() == peering.before
    assert peering.counters.as_dict() == {counter: 1}


def test_row_17_a_sender_name_that_the_key_does_not_prove_is_dropped() -> None:
    peering = Peering()
    peering.only_counted(peering.take(LEADER, HUGE, whose="n3"), "peer_is_no_member")


@pytest.mark.parametrize(
    ("name", "counter"), [("n9", "peer_is_no_member"), ("n1", "peer_has_our_name")]
)
def test_row_17_a_stranger_changes_no_term(name: str, counter: str) -> None:
    """Not even one that knows everything that a member knows."""
    peering = Peering()
    append = AppendEntries(1_000_000, 3, 1, build_log(1, 1)[2].checksum, (), 3, 0, 0)
    out = peering.take(replace(LEADER, name=name), append, HUGE)
    peering.only_counted(out, counter)


@pytest.mark.parametrize(
    ("formed", "counter"),
    [(BOOTSTRAP_CHECKSUM, "peer_disk_unknown"), (bytes(8), "peer_disk_replaced")],
)
def test_row_17_a_foreign_disk_changes_no_term(formed: bytes, counter: str) -> None:
    peering = Peering()
    peering.take(replace(LEADER, disk_id=99, bootstrap_checksum=formed), HUGE)
    assert peering.status() == peering.before
    assert peering.counters.as_dict() == {counter: 1}


@pytest.mark.parametrize("term", [2**41, 2**62, INT_MAX])
def test_row_18_an_absurd_term_of_a_member_is_dropped(term: int) -> None:
    peering = Peering()
    peering.only_counted(peering.take(LEADER, RequestVote(term, 9, 1)), "terms_absurd")


CHECK = build_log(1)[1].checksum


@pytest.mark.parametrize(
    "msg",
    [
        AppendEntries(3, 0, 0, bytes(8), (build_entry(3),), 0, 0, 0),
        AppendEntries(3, 2, 1, CHECK, (build_entry(3), build_entry(2)), 0, 0, 0),
        AppendEntries(3, 2, 1, CHECK, (build_entry(4),), 0, 0, 0),
        AppendEntries(3, 2, 2, CHECK, (build_entry(1),), 0, 0, 0),
    ],
)
def test_row_19_an_incoherent_append_truncates_nothing(msg: AppendEntries) -> None:
    peering = Peering()
    peering.only_counted(peering.take(LEADER, msg), "appends_incoherent")


def test_row_19_a_letter_with_a_negative_index_is_malformed() -> None:
    peering = Peering()
    out = peering.take(LEADER, AppendEntries(3, -1, 0, bytes(8), (), 0, 0, 0))
    peering.only_counted(out, "peer_frame_malformed")


def test_row_19_a_commit_index_beyond_the_log_counts_up_to_the_verified_entry() -> None:
    peering = Peering()
    out = peering.take(LEADER, AppendEntries(3, 2, 1, CHECK, (), 999, 0, 0))
    assert peering.actor._raft.commit_index == 2
    assert [x.commit_index for _to, x in out if isinstance(x, Persist)] == [2]


@pytest.mark.parametrize("address", ["n2", "n2:0", "n2:2380/x", "n 2:2380", ":2380"])
def test_a_request_with_an_unusable_address_is_not_accepted_from_a_peer(address: str) -> None:
    """A member's key may be stolen. An address in the log ends every node that cannot read it."""
    fields = {"name": "n2", "level": 2, "disk": 12, "peer_address": "n2:2380", "client_address": ""}
    assert (
        admin_requests.read_request(admin_requests.pack_request(AdminRequest("join", fields, "n2")))
        is not None
    )
    for field in ("peer_address", "client_address"):
        bad = admin_requests.pack_request(AdminRequest("join", {**fields, field: address}, "n2"))
        assert admin_requests.read_request(bad) is None


def test_a_letter_that_only_a_gateway_may_send_is_refused_from_a_peer() -> None:
    peering = Peering()
    frame = msgpack.packb((PEER_PROTOCOL_VERSION, astuple(LEADER), [(10, 1, 1, True, [b"x"])]))
    peering.only_counted(peering.handle([FromPeer(fake_key("n2"), frame)]), "peer_frame_malformed")


# -- limits and names ----------------------------------------------------------------------------
def test_row_33_too_large_keys_and_values_are_refused_at_the_gateway() -> None:
    limits = ClusterLimits()
    for key, value, code in (
        (limits.key_bytes_max, limits.value_bytes_max, None),
        (limits.key_bytes_max + 1, 0, ("too_large", "no")),
        (1, limits.value_bytes_max + 1, ("too_large", "no")),
    ):
        front = GatewayHarness()
        front.send(("put", bytes(key), bytes(value)))
        if code:
            assert front.error() == code
        else:
            assert len(front.take_actor_message().requests) == 1


@pytest.mark.parametrize(
    "name", ["", ".", "../../x", "a/b", "a\\b", "-a", ".a", "a b", "a\0", "a\n", "é", "n" * 64]
)
def test_row_36_a_name_that_could_be_a_path_is_refused(name: str) -> None:
    with pytest.raises(Misconfigured):
        check_name(name)
    with pytest.raises(Misconfigured):
        parse_members(f"{name}=10.0.0.1:2380", "--initial-cluster")
    peering = Peering()
    out = peering.take(replace(LEADER, name=name), HUGE)
    peering.only_counted(out, "peer_frame_malformed")


ESCAPE = "n2\x1b[2J\x07\r\n"


def test_row_37_control_characters_of_a_client_are_shown_escaped() -> None:
    front = GatewayHarness()
    front.send((f"get{ESCAPE}",))
    words = front.responses[0].outcome.error["words"]  # type: ignore[index]
    assert words.isprintable()
    assert repr(ESCAPE)[1:-1] in words


def test_row_37_control_characters_of_a_peer_are_shown_escaped(
    capsys: pytest.CaptureFixture[str],
) -> None:
    peering = Peering()
    misfit = ClusterMismatched((ESCAPE,), bytes(8), b"", ())
    out = peering.take(replace(LEADER, cluster_id=bytes(16)), misfit)
    said = [x for _to, x in out if isinstance(x, LogLine)]
    configure_logging("n1", "debug")
    for say in said:
        log_event(say.severity, say.reason, say.message)
    shown = capsys.readouterr().err
    assert "belongs to another cluster" in shown
    assert shown.rstrip("\n").isprintable()


def test_the_last_line_about_the_leader_is_always_written(
    capsys: pytest.CaptureFixture[str],
) -> None:
    configure_logging_with_clock(lambda: 1_700_000_000)
    for words in ("no leader is known", "n2 leads"):
        log_event("info", "leader", words)
        log_event("info", "open", words)
    assert capsys.readouterr().err.count("n2 leads") == 1


def test_every_operation_needs_its_required_arguments() -> None:
    for name, row in OPERATIONS.items():
        if any(argument.required for argument in row.arguments):
            assert refused(name) == BAD_REQUEST


def test_a_guest_is_only_told_to_show_a_certificate() -> None:
    front = GatewayHarness(secure=True)
    for op in (GET, ("put", b"k", bytes(17 * KIB)), ("nothing",)):
        front.send(op, user="key")
        assert front.error() == ("certificate_needed", "no")
    front.send(("present", b"anna:writer:other"), user="key")
    assert front.error() == ("certificate_refused", "no")


@pytest.mark.parametrize(("role", "ok"), [("reader", False), ("writer", True), ("admin", True)])
def test_a_role_allows_what_it_includes(role: str, ok: bool) -> None:
    front = GatewayHarness(secure=True)
    front.present("anna", role, "key")
    front.send(("put", b"k", b"v"), user="key")
    assert front.take_actor_message() if ok else front.error() == ("denied", "no")
