"""Connections that send faster than a node reads must not exhaust its memory or starve others."""

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import zmq

from dkv._limits import CLIENT_WINDOW_BYTES, KIB, MIB
from dkv._protocol.frames import pack_message
from dkv._protocol.ops import operation
from dkv_actors.runtime.net.descriptors import raise_open_file_limit
from dkv_actors.runtime.net.unread_limit import MAX_UNREAD_BYTES_PER_CONNECTION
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
from tests.support.processes.memory import MemoryMonitor

_MAX_GROWTH_MIB = 128
_FLOOD_MIB = 300
_UNBOUNDED_QUEUES = ((zmq.SNDHWM, 0), (zmq.RCVHWM, 0))


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path, size=1) as cluster:
        issue(cluster.authority, tmp_path / "certs", "non-member", "node")
        cluster.start()
        with cluster.client() as kv:
            kv.put(b"k", b"v")
        yield cluster


@pytest.fixture(scope="module")
def common_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One node for all tests that do not measure its memory."""
    with Cluster(tmp_path_factory.mktemp("floods"), size=1) as cluster:
        yield cluster.serve()


@pytest.fixture
def memory(node: Cluster) -> MemoryMonitor:
    return MemoryMonitor(node.processes["n1"].pid)


def _build_multipart_message(mib: int) -> Iterable[bytes]:
    """Return the frames of one message. ZeroMQ buffers them all until the last frame arrives."""
    return [bytes(MIB)] * mib


def test_request_flood_uses_bounded_memory(node: Cluster, memory: MemoryMonitor) -> None:
    """The node takes longer to deny a reader's puts than the reader takes to send them."""
    puts = (operation("put", key=b"k", value=bytes(2 * KIB)),) * 125
    frame = pack_message(1, puts)
    with ProtocolClient(node, "n1", "reader", options=_UNBOUNDED_QUEUES) as attacker:
        for _ in range(_FLOOD_MIB * MIB // len(frame)):
            attacker.send_frames(frame)
        with node.client() as kv:
            for _ in range(20):
                kv.put(b"k", b"w")
        assert memory.peak_growth_mib < _MAX_GROWTH_MIB


def test_messages_of_one_connection_stay_in_order(common_node: Cluster) -> None:
    with ProtocolClient(common_node, "n1", "writer") as client:
        for number in range(200):
            size = 0 if number % 2 else 16 * KIB
            client.send(operation("put", key=b"k", value=bytes(size)))
        replies = sorted((client.receive() for _ in range(200)), key=lambda reply: reply.id)
        revisions = [reply.revision for reply in replies]
        assert revisions == sorted(set(revisions))


def test_full_client_window_is_accepted(common_node: Cluster) -> None:
    put = operation("put", key=b"k", value=bytes(MIB - KIB))
    # The window is the number of request bytes that a client may have in flight.
    count = CLIENT_WINDOW_BYTES // MIB
    with ProtocolClient(common_node, "n1", "writer") as client:
        for _ in range(count):
            client.send(put, ttl_ms=60_000)
        assert {reply_code(client.receive()) for _ in range(count)} == {"ok"}


def test_client_that_exceeds_its_window_gets_busy(common_node: Cluster) -> None:
    """The client exceeds its flow-control window, but not by enough to be disconnected.

    A reader's puts are slow to process and otherwise fail with "denied", so only the window can
    cause "busy".
    """
    frame = pack_message(1, (operation("put", key=b"k", value=bytes(230)),) * 1_024)
    with ProtocolClient(common_node, "n1", "reader", options=_UNBOUNDED_QUEUES) as client:
        for _ in range(40 * MIB // len(frame)):
            client.send_frames(frame)
        while reply_code(client.receive()) != "busy":
            pass


def test_unauthenticated_connections_share_one_memory_limit(
    node: Cluster, memory: MemoryMonitor
) -> None:
    """Each connection stays below the per-connection limit."""
    parts = _build_multipart_message(MAX_UNREAD_BYTES_PER_CONNECTION // MIB - 4)
    with ExitStack() as stack:
        attackers = [
            stack.enter_context(ProtocolClient(node, "n1", options=_UNBOUNDED_QUEUES))
            for _ in range(8)
        ]
        for attacker in attackers:
            attacker.socket.send_multipart(parts, copy=False)
        for attacker in attackers:
            attacker.send(operation("members"))
        # The node measures its buffered input only periodically. A message that is complete before
        # the next measurement is discarded, which frees its memory. That connection may therefore
        # stay open and get a response.
        disconnected = [attacker.disconnects_before_response() for attacker in attackers]
        assert any(disconnected)
        assert memory.peak_growth_mib < _MAX_GROWTH_MIB


def test_unfinished_handshakes_use_bounded_memory(node: Cluster, memory: MemoryMonitor) -> None:
    """With this many connections, the node rarely checks how much input each has buffered.

    Every wave of connections also touches new memory pages. The limit is therefore higher here.
    """
    raise_open_file_limit()
    # The greeting is followed by the header of a 4 MiB handshake command.
    header = greeting(b"CURVE") + b"\6" + (4 * MIB).to_bytes(8, "big")
    part = bytes(MIB // 2)
    for _wave in range(3):
        with tcp_connections([node.nodes["n1"].client_port], 2_000) as attackers:
            for data in (header, part, part, part):
                for attacker in attackers:
                    attacker.setblocking(False)
                    # The send fails if the node has closed the connection or the buffer is full.
                    with suppress(OSError):
                        attacker.send(data)
    assert memory.peak_growth_mib < 3 * _MAX_GROWTH_MIB


def test_huge_multipart_message_disconnects_authenticated_client(
    node: Cluster, memory: MemoryMonitor
) -> None:
    with ProtocolClient(node, "n1", "reader", options=_UNBOUNDED_QUEUES) as reader:
        reader.socket.send_multipart(_build_multipart_message(_FLOOD_MIB), copy=False)
        reader.wait_for_disconnect()
        assert memory.peak_growth_mib < _MAX_GROWTH_MIB


def test_huge_multipart_message_disconnects_unauthenticated_client(
    node: Cluster, memory: MemoryMonitor
) -> None:
    with ProtocolClient(node, "n1", options=_UNBOUNDED_QUEUES) as attacker:
        assert attacker.handshake_succeeds()
        attacker.send_frames(*_build_multipart_message(_FLOOD_MIB))
        attacker.wait_for_disconnect()
        assert memory.peak_growth_mib < _MAX_GROWTH_MIB


def test_huge_multipart_message_disconnects_non_member_from_peer_port(
    node: Cluster, memory: MemoryMonitor
) -> None:
    keys = curve_options(read_key_pair(node, "non-member"), read_key_pair(node, "n1").public)
    with Dealer(node.nodes["n1"].peer_port, [*keys, *_UNBOUNDED_QUEUES]) as attacker:
        assert attacker.handshake_succeeds()
        attacker.socket.send_multipart(_build_multipart_message(_FLOOD_MIB))
        attacker.wait_for_disconnect()
        assert memory.peak_growth_mib < _MAX_GROWTH_MIB


def test_message_with_too_many_frames_is_skipped(common_node: Cluster) -> None:
    with ProtocolClient(common_node, "n1", "reader", options=_UNBOUNDED_QUEUES) as client:
        client.send_frames(*[b""] * 100_000)
        assert reply_code(client.request("members")) == "ok"
