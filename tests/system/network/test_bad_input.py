"""Malformed input at the ports of real nodes must not disturb the cluster.

In each test, a counter or a closed connection proves that the input arrived. The validation of
decoded messages is tested in `tests/unit/actors/test_bad_input.py`.

`wait_until_closed` returns the number of bytes that the node sent before it closed the connection.
Its optional second argument is data to send slowly in the meantime.
"""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import cycle
from typing import Any

import pytest
import zmq
from msgspec.structs import replace
from zmq.utils import z85

from dkv._limits import MAX_OPERATIONS_PER_MESSAGE, MIB
from dkv._packing import pack
from dkv._protocol.frames import PROTOCOL_VERSION, RequestMessage, pack_message, read_message
from dkv._protocol.ops import operation
from dkv._protocol.status import ConsensusStatus, NodeStatus, actor_counters
from dkv.client import Client
from dkv_actors.core.limits import MAX_CLIENT_FRAME_BYTES, MAX_REQUESTS_IN_FLIGHT
from dkv_actors.core.messages.codec import MAX_PEER_FRAME_BYTES
from dkv_actors.core.messages.messages import AppendEntries
from tests.support.processes.attackers import (
    Dealer,
    PeerImpersonator,
    ProtocolClient,
    capture_envelope,
    forge_envelope,
    greeting,
    read_key_pair,
    reply_code,
    send_all,
    tcp_connections,
    wait_until_closed,
)
from tests.support.processes.cluster import Cluster
from tests.support.processes.ports import free_ports
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

GET = operation("get", key=b"good")


class AttackHarness:
    """A cluster under attack. One follower is the target, and the other's key has been stolen."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.captured_envelope = capture_envelope(cluster, self.target)
        self.write_count = 0

    @property
    def target(self) -> str:
        return self.cluster.follower()

    @property
    def compromised_node(self) -> str:
        leader = self.cluster.leader()
        target = self.target
        return next(n for n in self.cluster.names if n not in (leader, target))

    def status(self, node: str) -> NodeStatus:
        with self.cluster.client(node) as kv:
            return kv.status()

    def counter(self, node: str, actor: str, name: str) -> int:
        return int(actor_counters(self.status(node), actor).get(name, 0))

    def consensus_statuses(self) -> dict[str, ConsensusStatus]:
        return {name: self.status(name).consensus for name in self.cluster.names}

    def assert_serving(self) -> None:
        """Write as a normal client, and read the value at every node."""
        self.write_count += 1
        value = b"%d" % self.write_count
        with self.cluster.client() as kv:
            kv.put("good", value)
        for name in self.cluster.names:
            with self.cluster.client(name) as kv:
                item = kv.get("good")
                assert item is not None
                assert item.value == value

    @contextmanager
    def expect_no_harm(self, *, same_leader: bool = True) -> Iterator[None]:
        """Check that the block causes no outage, crash, log truncation or (by default) election."""
        self.assert_serving()
        before = self.consensus_statuses()
        yield
        self.assert_serving()
        for name, after in self.consensus_statuses().items():
            if same_leader:
                assert after.term == before[name].term
                assert after.leader == before[name].leader
            assert after.last_index >= before[name].last_index, "the log was truncated"
            assert after.commit_index >= before[name].commit_index
        for name, process in self.cluster.processes.items():
            assert process.poll() is None, f"{name} has exited"
            assert "Traceback" not in self.cluster.read_log(name)
            assert not list((self.cluster.directory / name).glob("crash-*"))

    @contextmanager
    def expect_counter_increase(
        self, node: str, actor: str, name: str, times: int = 1
    ) -> Iterator[None]:
        """Check that the block increases the counter `name` by at least `times`."""
        before = self.counter(node, actor, name)
        yield
        wait_until(lambda: self.counter(node, actor, name) >= before + times, f"{node}: {name}")

    def impersonate_peer(self, target: str) -> PeerImpersonator:
        """Connect to the peer port of `target` with the identity of the compromised follower."""
        name = self.compromised_node
        return PeerImpersonator(
            self.cluster, name, target, forge_envelope(self.cluster, name, self.captured_envelope)
        )

    def ports(self) -> list[int]:
        """Return the target's client port and peer port."""
        return [
            self.cluster.nodes[self.target].client_port,
            self.cluster.nodes[self.target].peer_port,
        ]


@pytest.fixture(scope="module")
def harness(tmp_path_factory: pytest.TempPathFactory) -> Iterator[AttackHarness]:
    """Three secured nodes, shared by all tests here."""
    with Cluster(tmp_path_factory.mktemp("bad") / "cluster") as cluster:
        cluster.start()
        cluster.wait_serving()
        yield AttackHarness(cluster)


# -- malformed frames -----------------------------------------------------------------------------
@pytest.mark.parametrize("principal", ["admin", ""], ids=["admin", "unauthenticated"])
def test_oversized_client_frame_closes_connection(harness: AttackHarness, principal: str) -> None:
    oversized_frame = bytes(MAX_CLIENT_FRAME_BYTES + 1)
    with (
        harness.expect_no_harm(),
        ProtocolClient(harness.cluster, harness.target, principal) as client,
    ):
        client.send_frames(oversized_frame)
        client.wait_for_disconnect()


def test_oversized_peer_frame_closes_connection(harness: AttackHarness) -> None:
    with harness.expect_no_harm(), harness.impersonate_peer(harness.target) as peer:
        peer.send_frames(bytes(MAX_PEER_FRAME_BYTES + 1))
        peer.wait_for_disconnect()


def test_multipart_messages_are_dropped(harness: AttackHarness) -> None:
    name = "messages_with_too_many_frames"
    with (
        harness.expect_no_harm(),
        ProtocolClient(harness.cluster, harness.target, "admin") as client,
        harness.impersonate_peer(harness.target) as peer,
    ):
        with harness.expect_counter_increase(harness.target, "gateway", name, 2):
            client.send_frames(pack_message(1, (GET,)), b"")
            client.send_frames(*[bytes(900)] * 10_000)
        with harness.expect_counter_increase(harness.target, "consensus", name, 2):
            peer.send_frames(*[bytes(900)] * 200)
            peer.send_frames(b"one", b"two")
        assert reply_code(client.request("get", key=b"good")) == "ok"


# A request that starts with a valid version and id gets an error reply. These fields follow the id.
INVALID_REQUEST_FIELDS = [
    (),
    (0,),
    (0, 0, 0, 0, ()),
    (0, 0, 0, 0, (7,)),
    (0, 0, 0, -1, (GET,)),
    ("", 0, 0, 0),
    (0, 0, 0, 0, ({"get": b"k"},)),
]
# Without a valid version and id, the node cannot reply.
UNPARSABLE_FRAMES = [
    b"",
    b"\xc1",
    b"\x80",
    b"\x90",
    b"\xdd\xff\xff\xff\xff",
    b"\xc7\xff\x01",
    b"GET / HTTP/1.1",
    *map(
        pack,
        (
            (1, 1, 0, 0, 0, 0, (GET,)),
            (PROTOCOL_VERSION, b"1", 0, 0, 0, 0, (GET,)),
            (PROTOCOL_VERSION, -1),
        ),
    ),
]


def test_malformed_messages_are_rejected_or_dropped(harness: AttackHarness) -> None:
    with (
        harness.expect_no_harm(),
        ProtocolClient(harness.cluster, harness.target, "admin") as client,
    ):
        for message_id, fields in enumerate(INVALID_REQUEST_FIELDS):
            client.send_frames(pack((PROTOCOL_VERSION, message_id, *fields)))
            reply = client.receive()
            assert (reply.id, reply_code(reply)) == (message_id, "bad_request")
        with harness.expect_counter_increase(
            harness.target, "gateway", "client_messages_malformed", len(UNPARSABLE_FRAMES)
        ):
            for frame in UNPARSABLE_FRAMES:
                client.send_frames(frame)
        assert not client.has_reply()
    with harness.expect_no_harm(), harness.impersonate_peer(harness.target) as peer:
        with harness.expect_counter_increase(
            harness.target, "consensus", "peer_frame_malformed", 2
        ):
            peer.send_frames(b"\xc1")
            peer.send_frames(b"\xdd\xff\xff\xff\xff")
        with harness.expect_counter_increase(harness.target, "consensus", "peer_frame_malformed"):
            peer.send_frames(b"\x80")


# -- forged peer messages -------------------------------------------------------------------------


def test_member_cannot_impersonate_leader(harness: AttackHarness) -> None:
    leader = harness.cluster.leader()
    disk_id = harness.status(leader).consensus.disk_id
    term = harness.status(leader).consensus.term + 1
    forgery = AppendEntries(
        term=term,
        prev_index=1,
        prev_term=0,
        prev_checksum=bytes(8),
        entries=(),
        commit_index=2**40,
        match_index=0,
        min_match_index=2**40,
    )
    with (
        harness.expect_no_harm(),
        harness.impersonate_peer(harness.target) as peer,
        harness.expect_counter_increase(harness.target, "consensus", "peer_not_member"),
    ):
        peer.send(forgery, name=leader, disk_id=disk_id)


def test_peer_message_with_wrong_field_type_or_range_is_dropped(harness: AttackHarness) -> None:
    term = harness.status(harness.target).consensus.term
    valid_message = AppendEntries(
        term=term,
        prev_index=2,
        prev_term=term,
        prev_checksum=bytes(8),
        entries=(),
        commit_index=0,
        match_index=0,
        min_match_index=0,
    )
    invalid_fields: list[dict[str, Any]] = [
        {"prev_index": -1},
        {"commit_index": 2**63},
        {"term": "7"},
        {"entries": ((term, 1, 0, 0),)},
        {"entries": None},
    ]
    with (
        harness.expect_no_harm(),
        harness.impersonate_peer(harness.target) as peer,
        harness.expect_counter_increase(
            harness.target, "consensus", "peer_frame_malformed", len(invalid_fields)
        ),
    ):
        for overrides in invalid_fields:
            peer.send(replace(valid_message, **overrides))


# -- connections ---------------------------------------------------------------------------------


def test_client_ignores_replies_that_do_not_match_its_request(harness: AttackHarness) -> None:
    """A fake server with the real server key sends invalid replies before the valid reply."""
    (port,) = free_ports(1)
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    server = context.socket(zmq.ROUTER)
    server.set(zmq.LINGER, 500)
    server.set(zmq.CURVE_SERVER, 1)
    server.set(zmq.CURVE_SECRETKEY, z85.encode(read_key_pair(harness.cluster, "server").secret))
    server.bind(f"tcp://127.0.0.1:{port}")
    certificate = (harness.cluster.certs / "server.cert").read_bytes()
    server_thread = threading.Thread(target=_serve_invalid_replies, args=(server, certificate))
    server_thread.start()
    try:
        options = harness.cluster.client_options()
        with Client([f"127.0.0.1:{port}"], pin=True, timeout=WAIT_TIMEOUT_S, **options) as kv:
            item = kv.get("k")
            assert item is not None
            assert item.value == b"true"
    finally:
        server_thread.join()
        context.destroy(500)


def _serve_invalid_replies(server: zmq.Socket[bytes], certificate: bytes) -> None:
    def build_get_reply(
        message_id: Any, value: bytes, *, op_index: int = 0, version: int = PROTOCOL_VERSION
    ) -> bytes:
        result = value, 1, 1, 1, "x", 0
        return bytes(pack((version, (message_id, op_index, None, 1, (result,)))))

    while server.poll(int(WAIT_TIMEOUT_S * 1_000)):
        client, frame = server.recv_multipart()
        message_id, message = read_message(frame)
        assert isinstance(message, RequestMessage)
        if message.ops[0][0] == "authenticate":
            reply = message_id, 0, None, 1, ({"server_certificate": certificate},)
            server.send_multipart([client, pack((PROTOCOL_VERSION, reply))])
        if message.ops[0][0] != "get":
            continue
        for wrong_id in (message_id + 1, -1, 2**63, None, b"", "x", (message_id,)):
            server.send_multipart([client, build_get_reply(wrong_id, b"false")])
        for op_index in (1, -1, 2**40):
            server.send_multipart(
                [client, build_get_reply(message_id, b"false", op_index=op_index)]
            )
        server.send_multipart([client, build_get_reply(message_id, b"false", version=9)])
        server.send_multipart([client, b"", b""])
        for junk in (
            (),
            7,
            (message_id,),
            (message_id, 0),
            (message_id, 0, None, 1, 7),
            {"id": message_id},
        ):
            server.send_multipart([client, pack((PROTOCOL_VERSION, junk))])
        for body in (b"\xc1", b"\x01", b"\x93", b"\x80", b"\x92\x03"):
            server.send_multipart([client, body])
        server.send_multipart([client, build_get_reply(message_id, b"true")])
        return


def flood(harness: AttackHarness, per_message: int) -> set[str]:
    """Send more puts than a node allows in flight, and return the codes of the replies.

    Every message must get a reply, unless the node counts the reply as dropped for a slow client.
    """
    node = harness.cluster.leader()
    messages = 5 * MAX_REQUESTS_IN_FLIGHT // 4 // per_message
    puts = [operation("put", key=b"flood", value=b"x")] * per_message
    unbounded_queues = [(zmq.RCVHWM, 0), (zmq.SNDHWM, 0)]
    codes: list[str] = []

    def count_dropped() -> int:
        return harness.counter(node, "gateway", "replies_dropped_client_slow")

    with ProtocolClient(harness.cluster, node, "writer", options=unbounded_queues) as client:
        before = count_dropped()
        for _ in range(messages):
            client.send(*puts)
        harness.assert_serving()

        def is_complete() -> bool:
            return len(codes) + count_dropped() - before >= messages

        # How long the whole flood takes depends on the machine, so only silence is a failure.
        while not is_complete():
            wait_until(lambda: client.has_reply() or is_complete(), "a reply arrives or is dropped")
            while client.has_reply():
                codes.append(reply_code(client.receive()))
    return set(codes)


@pytest.mark.parametrize("per_message", [1, MAX_OPERATIONS_PER_MESSAGE])
def test_flood_is_served_or_rejected_without_starving_others(
    harness: AttackHarness, per_message: int
) -> None:
    with harness.expect_no_harm(same_leader=False):
        codes = flood(harness, per_message)
        assert "ok" in codes
        # There may be no errors at all if the node keeps up.
        assert codes <= {"ok", "busy", "timeout"}


@pytest.mark.nightly
@pytest.mark.alone  # It saturates two CPU cores.
@pytest.mark.parametrize("per_message", [1, MAX_OPERATIONS_PER_MESSAGE])
def test_flood_causes_no_election(harness: AttackHarness, per_message: int) -> None:
    with harness.expect_no_harm():
        flood(harness, per_message)


def test_client_that_reads_no_replies_is_disconnected(harness: AttackHarness) -> None:
    node = harness.cluster.leader()
    options = [(zmq.RCVHWM, 1), (zmq.RCVBUF, 4_096), (zmq.SNDHWM, 0)]

    def connections() -> int:
        return int(harness.status(node).node.connections.clients)

    with (
        harness.expect_no_harm(),
        ProtocolClient(harness.cluster, node, "writer", options=options) as client,
    ):
        assert reply_code(client.request("put", key=b"large", value=bytes(8_192))) == "ok"
        before = connections()
        for _ in range(2_000):
            client.send(operation("get", key=b"large"))
        wait_until(lambda: connections() < before, "the connection is closed")


OTHER_PROTOCOLS = {
    "random": bytes((7 * i * i + 13 * i) % 251 for i in range(4_096)),
    "http": b"GET / HTTP/1.1\r\nHost: x\r\n\r\n" * 20,
    "tls": b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(512),
}


@pytest.mark.parametrize("data", OTHER_PROTOCOLS.values(), ids=OTHER_PROTOCOLS)
def test_connection_with_other_protocol_is_closed(harness: AttackHarness, data: bytes) -> None:
    with harness.expect_no_harm(), tcp_connections(harness.ports()) as connections:
        for connection in connections:
            send_all(connection, data)
        harness.assert_serving()
        assert all(wait_until_closed(connection) <= 256 for connection in connections)


CURVE_GREETING = greeting(b"CURVE")


def test_stalled_or_slow_handshake_is_closed(harness: AttackHarness) -> None:
    """Only a firewall can limit such connections per address, because libzmq has no such limit."""
    prefixes = b"", CURVE_GREETING[:11], CURVE_GREETING, CURVE_GREETING + b"\4\xc8\5HELLO"
    with (
        harness.expect_no_harm(),
        tcp_connections(harness.ports(), count=3 * len(prefixes)) as stalled_connections,
        tcp_connections(harness.ports()) as slow_connections,
        ThreadPoolExecutor() as pool,
    ):
        trickles = [
            pool.submit(wait_until_closed, connection, CURVE_GREETING[:11] + bytes(10_000))
            for connection in slow_connections
        ]
        for connection, prefix in zip(stalled_connections, cycle(prefixes)):
            send_all(connection, prefix)
        harness.assert_serving()
        assert all(wait_until_closed(connection) <= 256 for connection in stalled_connections)
        for trickle in trickles:
            trickle.result()


def test_handshake_that_announces_huge_frame_is_closed(harness: AttackHarness) -> None:
    with harness.expect_no_harm(), tcp_connections(harness.ports()) as connections:
        for connection in connections:
            send_all(connection, CURVE_GREETING + b"\6" + MIB.to_bytes(5) + bytes(3) + b"\5HELLO")
            send_all(connection, bytes(64 * MIB))
        assert all(wait_until_closed(connection) <= 256 for connection in connections)


OTHER_GREETINGS = {
    "ZMTP 1.0": b"\x01\x00" * 40,
    "ZMTP 2.0": b"\xff" + bytes(8) + b"\x7f\x01\x05" + b"\x00\x00" * 40,
    "NULL": greeting(b"NULL") + b"\4\x19\5READY\x0bSocket-Type\0\0\0\6DEALER",
    "PLAIN": greeting(b"PLAIN") + b"\4\x08\5HELLO\0\0",
    "no mechanism": greeting(b""),
    "two mechanisms": greeting(b"CURVE NULL"),
}


@pytest.mark.parametrize("data", OTHER_GREETINGS.values(), ids=OTHER_GREETINGS)
def test_old_zmtp_version_or_other_security_mechanism_is_rejected(
    harness: AttackHarness, data: bytes
) -> None:
    with harness.expect_no_harm(), tcp_connections(harness.ports()) as connections:
        for connection in connections:
            send_all(connection, data)
        assert all(wait_until_closed(connection) <= 256 for connection in connections)


def test_node_under_attack_shuts_down_cleanly(harness: AttackHarness) -> None:
    node = harness.target
    with (
        tcp_connections(harness.ports(), count=5) as connections,
        ProtocolClient(harness.cluster, node) as unauthenticated_client,
        Dealer(harness.cluster.nodes[node].peer_port),
    ):
        for connection in connections:
            send_all(connection, CURVE_GREETING)
        unauthenticated_client.send(GET)
        assert harness.cluster.stop(node) == {node: 0}
    harness.cluster.start(node)
    harness.cluster.wait_serving(node)
