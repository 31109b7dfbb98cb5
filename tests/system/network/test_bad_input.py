"""Bad input at the ports of real nodes: the cluster goes on serving, and its state does not change.

For each attack, a counter or the end of its connection proves that it arrived. What a node does
with a message that has passed the ports is in `tests/unit/dkv/test_bad_input.py`.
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

from dkv.limits import (
    MAX_OPERATIONS_PER_MESSAGE,
    MAX_REQUESTS_IN_FLIGHT,
    MIB,
    ClusterLimits,
    client_frame_bytes_max,
)
from dkv.messages.codec import max_peer_frame_bytes
from dkv.messages.messages import AppendEntries
from dkv.packing import pack
from dkv.protocol.frames import PROTOCOL_VERSION, RequestMessage, pack_message, read_message
from dkv.protocol.ops import operation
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


class Site:
    """A cluster under attack. `target` is a follower; the key of the other follower was stolen."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.overheard = capture_envelope(cluster, self.target)
        self.goods = 0

    @property
    def target(self) -> str:
        leader = self.cluster.leader()
        return next(n for n in self.cluster.names if n != leader)

    @property
    def thief(self) -> str:
        leader = self.cluster.leader()
        target = self.target
        return next(n for n in self.cluster.names if n not in (leader, target))

    def facts(self, node: str) -> dict[str, Any]:
        with self.cluster.client(node) as kv:
            return kv.status()

    def counter(self, node: str, actor: str, name: str) -> int:
        return int(self.facts(node)[actor]["counters"].get(name, 0))

    def terms(self) -> dict[str, tuple[int, str]]:
        facts = {name: self.facts(name)["consensus"] for name in self.cluster.names}
        return {name: (f["term"], f["leader"]) for name, f in facts.items()}

    def ends(self) -> dict[str, tuple[int, int]]:
        facts = {name: self.facts(name)["consensus"] for name in self.cluster.names}
        return {name: (f["last"], f["commit"]) for name, f in facts.items()}

    def do_good(self) -> None:
        """Write as a normal client, and read the value at every node."""
        self.goods += 1
        value = b"%d" % self.goods
        with self.cluster.client() as kv:
            kv.put("good", value)
        for name in self.cluster.names:
            with self.cluster.client(name) as kv:
                item = kv.get("good")
                assert item is not None
                assert item.value == value

    @contextmanager
    def unharmed(self, *, same_leader: bool = True) -> Iterator[None]:
        """Check that normal clients are served, and that terms, logs and processes are the same."""
        self.do_good()
        terms = self.terms()
        ends = self.ends()
        yield
        self.do_good()
        assert self.terms() == terms or not same_leader
        for name, (last, commit) in self.ends().items():
            assert last >= ends[name][0], "an entry was cut off"
            assert commit >= ends[name][1]
        for name, process in self.cluster.processes.items():
            assert process.poll() is None, f"{name} has ended"
            assert "Traceback" not in self.cluster.read_log(name)
            assert not list((self.cluster.directory / name).glob("crash-*"))

    @contextmanager
    def counted(self, node: str, actor: str, name: str, times: int = 1) -> Iterator[None]:
        """Check that the attack arrives and is counted under this name."""
        before = self.counter(node, actor, name)
        yield
        wait_until(lambda: self.counter(node, actor, name) >= before + times, f"{node}: {name}")

    def steal(self, target: str) -> PeerImpersonator:
        """A thief with the other follower's key, who writes as that follower does."""
        name = self.thief
        return PeerImpersonator(
            self.cluster, name, target, forge_envelope(self.cluster, name, self.overheard)
        )

    def ports(self) -> list[int]:
        """Both ports of the target: for clients and for peers."""
        return [self.cluster.client_ports[self.target], self.cluster.peer_ports[self.target]]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """Three secured nodes, shared by all tests here."""
    with Cluster(tmp_path_factory.mktemp("bad") / "cluster") as started:
        started.start()
        started.wait_serving()
        yield Site(started)


# -- messages of clients -------------------------------------------------------------------------
@pytest.mark.parametrize("who", ["admin", ""], ids=["admin", "guest"])
def test_row_02_a_too_large_frame_ends_the_connection(site: Site, who: str) -> None:
    huge = bytes(client_frame_bytes_max(ClusterLimits()) + 1)
    with site.unharmed(), ProtocolClient(site.cluster, site.target, who) as caller:
        caller.send_frames(huge)
        caller.wait_for_disconnect()


def test_row_02_a_too_large_frame_of_a_member_ends_the_connection(site: Site) -> None:
    with site.unharmed(), site.steal(site.target) as thief:
        thief.send_frames(bytes(max_peer_frame_bytes(ClusterLimits()) + 1))
        thief.wait_for_disconnect()


def test_row_03_messages_of_several_frames_are_dropped(site: Site) -> None:
    name = "messages_with_too_many_frames"
    with (
        site.unharmed(),
        ProtocolClient(site.cluster, site.target, "admin") as caller,
        site.steal(site.target) as thief,
    ):
        with site.counted(site.target, "gateway", name, 2):
            caller.send_frames(pack_message(1, (GET,)), b"")
            caller.send_frames(*[bytes(900)] * 10_000)
        with site.counted(site.target, "consensus", name, 2):
            thief.send_frames(*[bytes(900)] * 200)
            thief.send_frames(b"one", b"two")
        assert reply_code(caller.request("get", key=b"good")) == "ok"


# What begins with the version and an id has an answer, everything else has none.
ANSWERED = [
    (),
    (0,),
    (0, 0, 0, 0, ()),
    (0, 0, 0, 0, (7,)),
    (0, 0, 0, -1, (GET,)),
    ("", 0, 0, 0),
    (0, 0, 0, 0, ({"get": b"k"},)),
]
DROPPED = [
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


def test_row_04_junk_in_well_formed_frames_is_answered_or_dropped(site: Site) -> None:
    with site.unharmed(), ProtocolClient(site.cluster, site.target, "admin") as caller:
        for number, rest in enumerate(ANSWERED):
            caller.send_frames(pack((PROTOCOL_VERSION, number, *rest)))
            reply = caller.receive()
            assert (reply.id, reply_code(reply)) == (number, "bad_request")
        with site.counted(site.target, "gateway", "client_messages_malformed", len(DROPPED)):
            for frame in DROPPED:
                caller.send_frames(frame)
        assert not caller.has_reply()
    with site.unharmed(), site.steal(site.target) as thief:
        with site.counted(site.target, "consensus", "peer_frame_malformed", 2):
            thief.send_frames(b"\xc1")
            thief.send_frames(b"\xdd\xff\xff\xff\xff")
        with site.counted(site.target, "consensus", "peer_frame_malformed"):
            thief.send_frames(b"\x80")


# -- a member that lies --------------------------------------------------------------------------


def test_row_17_a_member_cannot_speak_in_the_leaders_name(site: Site) -> None:
    leader = site.cluster.leader()
    disk = site.facts(leader)["consensus"]["disk"]
    term = site.facts(leader)["consensus"]["term"] + 1
    lie = AppendEntries(term, 1, 0, bytes(8), (), 2**40, 0, 2**40)
    with (
        site.unharmed(),
        site.steal(site.target) as thief,
        site.counted(site.target, "consensus", "peer_is_no_member"),
    ):
        thief.send(lie, name=leader, disk_id=disk)


def test_row_19_a_letter_with_a_field_of_another_type_or_range_is_malformed(site: Site) -> None:
    term = site.facts(site.target)["consensus"]["term"]
    sound = AppendEntries(term, 2, term, bytes(8), (), 0, 0, 0)
    lies: list[dict[str, Any]] = [
        {"prev_index": -1},
        {"commit_index": 2**63},
        {"term": "7"},
        {"entries": ((term, 1, 0, 0),)},
        {"entries": None},
    ]
    with (
        site.unharmed(),
        site.steal(site.target) as thief,
        site.counted(site.target, "consensus", "peer_frame_malformed", len(lies)),
    ):
        for lie in lies:
            thief.send(replace(sound, **lie))


# -- connections ---------------------------------------------------------------------------------


def test_row_24_a_client_accepts_only_the_answer_to_its_request(site: Site) -> None:
    """The server has the true key, and sends noise before its answer."""
    (port,) = free_ports(1)
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    liar = context.socket(zmq.ROUTER)
    liar.set(zmq.LINGER, 500)
    liar.set(zmq.CURVE_SERVER, 1)
    liar.set(zmq.CURVE_SECRETKEY, z85.encode(read_key_pair(site.cluster, "server").secret))
    liar.bind(f"tcp://127.0.0.1:{port}")
    answering = threading.Thread(target=_lie, args=(liar,))
    answering.start()
    site.cluster.client_ports["liar"] = port
    site.cluster.hosts["liar"] = "127.0.0.1"
    try:
        with site.cluster.client("liar") as kv:
            item = kv.get("k")
            assert item is not None
            assert item.value == b"true"
    finally:
        del site.cluster.client_ports["liar"]
        answering.join()
        context.destroy(500)


def _lie(liar: "zmq.Socket[bytes]") -> None:
    def found(
        number: Any, value: bytes, *, place: int = 0, version: int = PROTOCOL_VERSION
    ) -> bytes:
        result = value, 1, 1, 1, "x", 0
        return bytes(pack((version, (number, place, None, 1, (result,)))))

    while liar.poll(int(WAIT_TIMEOUT_S * 1_000)):
        client, frame = liar.recv_multipart()
        number, message = read_message(frame)
        assert isinstance(message, RequestMessage)
        if message.ops[0][0] != "get":
            continue
        for other in (number + 1, -1, 2**63, None, b"", "x", (number,)):
            liar.send_multipart([client, found(other, b"false")])
        for place in (1, -1, 2**40):
            liar.send_multipart([client, found(number, b"false", place=place)])
        liar.send_multipart([client, found(number, b"false", version=9)])
        liar.send_multipart([client, b"", b""])
        for junk in ((), 7, (number,), (number, 0), (number, 0, None, 1, 7), {"id": number}):
            liar.send_multipart([client, pack((PROTOCOL_VERSION, junk))])
        for body in (b"\xc1", b"\x01", b"\x93", b"\x80", b"\x92\x02"):
            liar.send_multipart([client, body])
        liar.send_multipart([client, found(number, b"true")])
        return


def flood(site: Site, per_message: int) -> set[str]:
    """Send more puts than a gateway holds. Returns the codes of the answers.

    Each put has an answer, or is counted as dropped because the connection is full.
    """
    node = site.cluster.leader()
    messages = 5 * MAX_REQUESTS_IN_FLIGHT // 4 // per_message
    puts = [operation("put", key=b"flood", value=b"x")] * per_message
    unbounded = [(zmq.RCVHWM, 0), (zmq.SNDHWM, 0)]
    codes: list[str] = []

    def dropped() -> int:
        return site.counter(node, "gateway", "replies_dropped_client_slow")

    with ProtocolClient(site.cluster, node, "writer", options=unbounded) as caller:
        before = dropped()
        for _ in range(messages):
            caller.send(*puts)
        site.do_good()

        def is_settled() -> bool:
            while caller.has_reply():
                codes.append(reply_code(caller.receive()))
            return len(codes) + dropped() - before >= messages

        wait_until(is_settled, "an end to each request")
    return set(codes)


@pytest.mark.parametrize("per_message", [1, MAX_OPERATIONS_PER_MESSAGE])
def test_row_25_a_flood_is_answered_or_refused_and_others_are_served(
    site: Site, per_message: int
) -> None:
    with site.unharmed(same_leader=False):
        codes = flood(site, per_message)
        assert "ok" in codes
        assert codes <= {"ok", "busy", "timeout"}  # none is refused if the answers keep pace


@pytest.mark.long  # it takes both cores
@pytest.mark.parametrize("per_message", [1, MAX_OPERATIONS_PER_MESSAGE])
def test_row_25_a_flood_causes_no_election(site: Site, per_message: int) -> None:
    with site.unharmed():
        flood(site, per_message)


def test_row_26_a_connection_that_takes_no_replies_is_ended(site: Site) -> None:
    node = site.cluster.leader()
    options = [(zmq.RCVHWM, 1), (zmq.RCVBUF, 4_096), (zmq.SNDHWM, 0)]

    def connections() -> int:
        return int(site.facts(node)["node"]["connections"]["clients"])

    with site.unharmed(), ProtocolClient(site.cluster, node, "writer", options=options) as caller:
        assert reply_code(caller.request("put", key=b"large", value=bytes(8_192))) == "ok"
        before = connections()
        for _ in range(2_000):
            caller.send(operation("get", key=b"large"))
        wait_until(lambda: connections() < before, "the end of the connection")


def test_a_reply_for_a_closed_connection_is_dropped_and_counted(site: Site) -> None:
    """The first reply shows that the puts have arrived. Mostly it is that to `members`, because
    the puts take a sync, and then the connection is gone. Otherwise the client tries again.
    """
    node = site.cluster.leader()
    counter = "replies_dropped_client_gone"
    puts = [operation("put", key=b"gone", value=b"x")] * 500
    with site.unharmed():
        before = site.counter(node, "gateway", counter)

        def ask_and_leave() -> bool:
            with ProtocolClient(site.cluster, node, "writer") as caller:
                caller.send(*puts)
                caller.send(operation("members"))
                caller.receive()
            return site.counter(node, "gateway", counter) > before

        wait_until(ask_and_leave, "a reply for nobody")


NO_ZEROMQ = {
    "random": bytes((7 * i * i + 13 * i) % 251 for i in range(4_096)),
    "http": b"GET / HTTP/1.1\r\nHost: x\r\n\r\n" * 20,
    "tls": b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(512),
}


@pytest.mark.parametrize("words", NO_ZEROMQ.values(), ids=NO_ZEROMQ)
def test_row_27_a_connection_with_another_protocol_is_closed(site: Site, words: bytes) -> None:
    with site.unharmed(), tcp_connections(site.ports()) as opened:
        for plug in opened:
            send_all(plug, words)
        site.do_good()
        assert all(wait_until_closed(plug) <= 256 for plug in opened)


CURVE = greeting(b"CURVE")


def test_row_28_a_connection_that_stops_in_the_handshake_or_trickles_is_closed(site: Site) -> None:
    """Only a firewall can limit their number: libzmq has no limit per address."""
    beginnings = b"", CURVE[:11], CURVE, CURVE + b"\4\xc8\5HELLO"
    with (
        site.unharmed(),
        tcp_connections(site.ports(), count=3 * len(beginnings)) as silent,
        tcp_connections(site.ports()) as slow,
        ThreadPoolExecutor() as pool,
    ):
        trickles = [pool.submit(wait_until_closed, x, CURVE[:11] + bytes(10_000)) for x in slow]
        for plug, beginning in zip(silent, cycle(beginnings)):
            send_all(plug, beginning)
        site.do_good()
        assert all(wait_until_closed(plug) <= 256 for plug in silent)
        for trickle in trickles:
            trickle.result()


def test_row_29_a_connection_that_announces_a_gigabyte_is_closed(site: Site) -> None:
    with site.unharmed(), tcp_connections(site.ports()) as opened:
        for plug in opened:
            send_all(plug, CURVE + b"\6" + MIB.to_bytes(5) + bytes(3) + b"\5HELLO")
            send_all(plug, bytes(64 * MIB))
        assert all(wait_until_closed(plug) <= 256 for plug in opened)


OTHER_GREETINGS = {
    "ZMTP 1.0": b"\x01\x00" * 40,
    "ZMTP 2.0": b"\xff" + bytes(8) + b"\x7f\x01\x05" + b"\x00\x00" * 40,
    "NULL": greeting(b"NULL") + b"\4\x19\5READY\x0bSocket-Type\0\0\0\6DEALER",
    "PLAIN": greeting(b"PLAIN") + b"\4\x08\5HELLO\0\0",
    "no mechanism": greeting(b""),
    "two mechanisms": greeting(b"CURVE NULL"),
}


@pytest.mark.parametrize("words", OTHER_GREETINGS.values(), ids=OTHER_GREETINGS)
def test_row_30_an_older_protocol_or_another_mechanism_is_refused(site: Site, words: bytes) -> None:
    with site.unharmed(), tcp_connections(site.ports()) as opened:
        for plug in opened:
            send_all(plug, words)
        assert all(wait_until_closed(plug) <= 256 for plug in opened)


def test_a_node_under_attack_at_all_ports_still_stops_normally(site: Site) -> None:
    """Runs last: half-open connections, guests and floods do not prevent a normal stop."""
    node = site.target
    with (
        tcp_connections(site.ports(), count=5) as opened,
        ProtocolClient(site.cluster, node) as guest,
        Dealer(site.cluster.peer_ports[node]),
    ):
        for plug in opened:
            send_all(plug, CURVE)
        guest.send(GET)
        assert site.cluster.stop(node) == {node: 0}
    site.cluster.start(node)
    site.cluster.wait_serving(node)
