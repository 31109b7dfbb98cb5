"""Connections that send faster than a node reads: what they can make it hold."""

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import zmq

from dkv.limits import CLIENT_WINDOW_BYTES, KIB, MAX_UNREAD_BYTES_PER_CONNECTION, MIB
from dkv.protocol.frames import pack_message
from dkv.protocol.ops import operation
from dkv.protocol.schema import RawOp
from dkv_actors.net.descriptors import raise_limit
from tests.support.processes.attackers import (
    Dealer,
    ProtocolClient,
    curve_options,
    greeting,
    read_key_pair,
    reply_code,
    tcp_connections,
)
from tests.support.processes.cluster import Cluster, issue

_ALLOWED_MIB = 128
_SENT_MIB = 300
_NO_BOUND = ((zmq.SNDHWM, 0), (zmq.RCVHWM, 0))


class Node:
    """One node, and its memory."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self._process = Path(f"/proc/{cluster.processes['n1'].pid}")
        self._normal = 0

    def begin(self) -> None:
        """What it uses now is normal, and its peak is forgotten."""
        (self._process / "clear_refs").write_text("5")
        self._normal = self._kib("VmRSS")

    def _kib(self, field: str) -> int:
        lines = (self._process / "status").read_text().splitlines()
        return next(int(line.split()[1]) for line in lines if line.startswith(field))

    @property
    def growth_mib(self) -> int:
        return (self._kib("VmHWM") - self._normal) // 1_024


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    with Cluster(tmp_path, size=1) as cluster:
        issue(cluster.authority, tmp_path / "certs", "former", "node")
        cluster.start()
        with cluster.client() as kv:
            kv.put(b"k", b"v")
        found = Node(cluster)
        found.begin()
        yield found


def _unfinished(mib: int) -> Iterable[bytes]:
    """The frames of one message; a node that has received some cannot read any yet."""
    return [bytes(MIB)] * mib


def test_requests_that_come_faster_than_they_are_read_fill_no_memory(node: Node) -> None:
    """A reader's puts are refused, which takes longer than to send them. Others are served."""
    puts = (operation("put", key=b"k", value=bytes(2 * KIB)),) * 125
    frame = pack_message(1, puts)
    with ProtocolClient(node.cluster, "n1", "reader", options=_NO_BOUND) as flood:
        for _ in range(_SENT_MIB * MIB // len(frame)):
            flood.send_frames(frame)
        with node.cluster.client() as kv:
            for _ in range(20):
                kv.put(b"k", b"w")
        assert node.growth_mib < _ALLOWED_MIB


@pytest.mark.parametrize("op", [operation("put", key=b"k", value=b"v"), ()], ids=["put", "empty"])
def test_a_small_message_does_not_wait_for_the_large_ones_of_all_others(
    node: Node, op: RawOp
) -> None:
    """It did: beside a hundred bulk writers, single puts ended after 5 s without an answer. A
    message of empty operations has only 1 KiB, and costs as much."""
    frame = pack_message(1, (op,) * 1_024)
    with ExitStack() as stack:
        modest, *bulk = (
            stack.enter_context(ProtocolClient(node.cluster, "n1", "reader")) for _ in range(41)
        )
        for caller in bulk * 40:
            caller.send_frames(frame)
        answered = []
        for _ in range(8):
            assert reply_code(modest.request("get", key=b"k")) == "ok"
            answered.append(sum(map(_count_frames, bulk)))
        assert sum(answered) < len(bulk) * 39, "the flood has ended too early"
        assert sorted(answered)[2] < len(bulk) // 2, answered


def _count_frames(caller: ProtocolClient) -> int:
    count = 0
    while caller.socket.poll(0):
        count += bool(caller.socket.recv())
    return count


def test_small_messages_do_not_overtake_large_ones_of_their_connection(node: Node) -> None:
    with ProtocolClient(node.cluster, "n1", "writer") as client:
        for number in range(200):
            size = 0 if number % 2 else 16 * KIB
            client.send(operation("put", key=b"k", value=bytes(size)))
        replies = sorted((client.receive() for _ in range(200)), key=lambda reply: reply.id)
        revisions = [reply.revision for reply in replies]
        assert revisions == sorted(set(revisions))


def test_all_that_a_client_may_send_at_once_is_done(node: Node) -> None:
    put = operation("put", key=b"k", value=bytes(MIB - KIB))
    count = CLIENT_WINDOW_BYTES // MIB
    with ProtocolClient(node.cluster, "n1", "writer") as client:
        for _ in range(count):
            client.send(put, ttl_ms=60_000)
        assert {reply_code(client.receive()) for _ in range(count)} == {"ok"}


def test_a_client_beyond_its_window_is_told_busy(node: Node) -> None:
    """It sends less than would end it. A reader's puts take long, and are never `busy` by
    themselves."""
    frame = pack_message(1, (operation("put", key=b"k", value=bytes(230)),) * 1_024)
    with ProtocolClient(node.cluster, "n1", "reader", options=_NO_BOUND) as client:
        for _ in range(40 * MIB // len(frame)):
            client.send_frames(frame)
        while reply_code(client.receive()) != "busy":
            pass


def test_many_strangers_share_one_bound(node: Node) -> None:
    """Each sends less than one connection may have unread."""
    parts = _unfinished(MAX_UNREAD_BYTES_PER_CONNECTION // MIB - 4)
    with ExitStack() as stack:
        strangers = [
            stack.enter_context(ProtocolClient(node.cluster, "n1", options=_NO_BOUND))
            for _ in range(8)
        ]
        for stranger in strangers:
            stranger.socket.send_multipart(parts, copy=False)
        for stranger in strangers:
            stranger.send(operation("members"))
        # The node samples its backlog. A message that completes between two samples is discarded
        # and takes no more memory, so its connection may stay open and get the next response.
        disconnected = [stranger.disconnects_before_response() for stranger in strangers]
        assert any(disconnected)
        assert node.growth_mib < _ALLOWED_MIB


def test_thousands_of_unfinished_handshakes_do_not_add_up(node: Node) -> None:
    """So many connections are checked seldom, and each wave uses other pages than the last."""
    raise_limit()
    head = greeting(b"CURVE") + b"\6" + (4 * MIB).to_bytes(8, "big")  # of a command of this size
    part = bytes(MIB // 2)
    for _wave in range(3):
        with tcp_connections([node.cluster.client_ports["n1"]], 2_000) as strangers:
            for data in (head, part, part, part):
                for stranger in strangers:
                    stranger.setblocking(False)
                    with suppress(OSError):  # it was ended, or must wait
                        stranger.send(data)
    assert node.growth_mib < 3 * _ALLOWED_MIB


def test_a_client_that_never_ends_a_message_is_ended(node: Node) -> None:
    with ProtocolClient(node.cluster, "n1", "reader", options=_NO_BOUND) as reader:
        reader.socket.send_multipart(_unfinished(_SENT_MIB), copy=False)
        reader.wait_for_disconnect()
        assert node.growth_mib < _ALLOWED_MIB


def test_a_stranger_that_never_ends_a_message_is_ended(node: Node) -> None:
    with ProtocolClient(node.cluster, "n1", options=_NO_BOUND) as stranger:
        assert stranger.handshake_succeeds()
        stranger.send_frames(*_unfinished(_SENT_MIB))
        stranger.wait_for_disconnect()
        assert node.growth_mib < _ALLOWED_MIB


def test_the_key_of_no_member_fills_no_memory_at_the_peer_port(node: Node) -> None:
    cluster = node.cluster
    keys = curve_options(read_key_pair(cluster, "former"), read_key_pair(cluster, "n1").public)
    with Dealer(cluster.peer_ports["n1"], [*keys, *_NO_BOUND]) as former:
        assert former.handshake_succeeds()
        former.socket.send_multipart(_unfinished(_SENT_MIB))
        former.wait_for_disconnect()
        assert node.growth_mib < _ALLOWED_MIB


def test_a_message_of_very_many_frames_is_skipped(node: Node) -> None:
    with ProtocolClient(node.cluster, "n1", "reader", options=_NO_BOUND) as caller:
        caller.send_frames(*[b""] * 100_000)
        assert reply_code(caller.request("members")) == "ok"
