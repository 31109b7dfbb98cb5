"""A flood of the etcd port does not cost other users their locks or events, or lock out admins.

`tests/system/etcd/test_limits.py` has the floods of idle connections and unread input.
"""

import threading
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from itertools import chain, count, cycle, product, repeat

import pytest

from dkv._protocol import ops
from dkv_services.etcd.auth.passwords import hash_password
from dkv_services.etcd.proto.methods import METHODS
from tests.support.etcd import raw
from tests.support.etcd.clients import GrpcClient
from tests.support.etcd.costly_requests import ADMIN, ATTACKER_LEASE, LARGE_PREFIX
from tests.support.processes.cluster import Cluster
from tests.system.isolation import native_flood
from tests.system.isolation.etcd_flood import (
    GRPC_ARRIVAL,
    Sender,
    create_senders,
    flood,
    marker_call,
)
from tests.system.isolation.harness import (
    ATTACKER,
    FLOOD_S,
    SHORT_FLOOD_S,
    TIMEOUT_S,
    VICTIM,
    VICTIM_PREFIX,
    assert_isolated,
    choose_ttl_s,
)

pytestmark = pytest.mark.alone

_COPIES = 8  # How many times a nightly flood opens each kind of connection.
_LARGE_KEYS = 8
_RENEWALS = 100  # Pipelined on one stream, as the Go client does when it has many leases.
_WATCH_DEADLINE_S = 600  # The victim's watch must outlast the whole flood.


class EtcdVictim:
    """A user of the etcd port that holds a lock and watches a key, until `stack` is closed."""

    def __init__(self, etcd: GrpcClient, ttl_s: int, stack: ExitStack) -> None:
        self._etcd = etcd
        self._ttl_s = ttl_s
        self._stack = stack
        self._key = VICTIM_PREFIX + b"etcd/watched"
        self._lease = 0
        self._lock_key = b""
        self._watch = etcd.stream(
            "Watch.Watch", _WATCH_DEADLINE_S, create_request={"key": self._key}
        )
        assert "canceled" not in next(self._watch)

    def complete_calls(self) -> int:
        """Complete renewals and a write, check the lock, and return the write's revision."""
        if not self._lease:  # Earlier renewals would count as arrivals of the flood.
            self._lease = self._etcd("Lease.LeaseGrant", TTL=self._ttl_s)["ID"]
            self._stack.enter_context(self._renewing())
            name = VICTIM_PREFIX + b"etcd/lock"
            self._lock_key = self._etcd("Lock.Lock", name=name, lease=self._lease)["key"]
        with self._etcd.stream("Lease.LeaseKeepAlive", TIMEOUT_S) as renewals:
            for _ in range(_RENEWALS):
                renewals.send(ID=self._lease)
            revision: int = self._etcd("KV.Put", key=self._key)["header"]["revision"]
            for _ in range(_RENEWALS):
                assert next(renewals).get("TTL") == self._ttl_s
        assert self._etcd("KV.Range", key=self._lock_key).get("count") == 1
        return revision

    def receive_event(self, revision: int) -> None:
        """Wait for the watch's next event, which must be that of `revision`."""
        assert next(self._watch)["events"][0]["kv"]["mod_revision"] == revision

    @contextmanager
    def _renewing(self) -> Iterator[None]:
        """Renew the lease three times per TTL during the block, as etcd's clients do."""
        stop = threading.Event()

        def renew() -> None:
            while not stop.wait(self._ttl_s / 3):
                with self._etcd.stream("Lease.LeaseKeepAlive", TIMEOUT_S, ID=self._lease) as call:
                    assert next(call).get("TTL") == self._ttl_s, "the victim's lease has expired"

        with ThreadPoolExecutor(1) as thread:
            future = thread.submit(renew)
            try:
                yield
            finally:
                stop.set()
                future.result()


@pytest.fixture(autouse=True)
def _create_admin_and_data(node: Cluster) -> None:
    with node.client() as kv:
        kv.access.user_add(ADMIN, hash_password("sesame"))
        kv.access.assign(ADMIN, "admin")
    node.etcd.certify(ADMIN)
    with node.client(principal=ATTACKER) as kv:
        kv.execute(ops.LeaseGrant(lease=ATTACKER_LEASE, ttl_ms=10**8))
        for number in range(_LARGE_KEYS):
            kv.put(LARGE_PREFIX + b"value%d" % number, bytes(1_000_000))


def assert_harmless(
    node: Cluster,
    attack: AbstractContextManager[None],
    arrivals: list[str],
    duration_s: float = FLOOD_S,
) -> None:
    """Run `assert_isolated`, with a victim and an admin at the etcd port as well."""

    def assert_admin_connects() -> None:
        with node.etcd.tls_json(node.etcd.pair(ADMIN)) as gateway:
            assert gateway("/v3/auth/user/list")[0] == 200
        with node.etcd.tls_grpc(token=node.etcd.log_in(ADMIN)) as etcd:
            assert ADMIN in etcd("Auth.UserList")["users"]

    ttl_s = choose_ttl_s(duration_s)
    with node.etcd.tls_grpc(node.etcd.pair(VICTIM)) as etcd, ExitStack() as stack:
        victim = EtcdVictim(etcd, ttl_s, stack)

        def check() -> None:
            end_s = time.monotonic() + ttl_s
            revision = victim.complete_calls()
            assert time.monotonic() < end_s, "small calls have taken longer than the TTL"
            victim.receive_event(revision)
            # An event may take longer only if a user keeps the memory full (docs/security.md).
            assert time.monotonic() < end_s or "a watch has waited" in node.read_log("n1")
            assert_admin_connects()

        assert_isolated(node, attack, arrivals, check, duration_s=duration_s)


def flood_port(
    node: Cluster, *, unauthenticated: Iterable[Sender] = (), unprivileged: Iterable[Sender] = ()
) -> AbstractContextManager[None]:
    """Return a flood by senders without a certificate, and by senders with the attacker's."""
    senders = [
        *product([node.etcd.tls()], unauthenticated),
        *product([node.etcd.tls(node.etcd.pair(ATTACKER))], unprivileged),
    ]
    return flood(node.etcd.address(), senders)


def callers(
    *methods: str, token: str = "", reads: bool = True, user_agent: str = "flood"
) -> list[Sender]:
    """Return senders that call these methods. `reads` is whether they read the responses."""
    return [
        sender
        for name in methods
        for sender in create_senders(METHODS[name], token, reads, user_agent)
    ]


def test_mixed_flood(node: Cluster) -> None:
    attack = flood_port(
        node,
        unauthenticated=callers("KV.Txn", token="wrong"),
        unprivileged=callers("KV.Put", "KV.Range") + callers("KV.Range", reads=False),
    )
    # Count puts at the node. Their responses need `prev_kv`, which waits behind the user's ranges.
    arrivals = ["Txn Unauthenticated", "put ok", "Range started", GRPC_ARRIVAL]
    assert_harmless(node, attack, arrivals, SHORT_FLOOD_S)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("methods", "arrivals"),
    [
        pytest.param(["KV.Put"], ["Put OK"], id="writes"),
        pytest.param(["Lease.LeaseKeepAlive"], ["lease_renew ok"], id="renewals"),
        pytest.param(["KV.Range", "KV.Txn"], ["list ok", "Txn started"], id="scans"),
        pytest.param(["Watch.Watch"], ["Watch started", "watch ok"], id="watches"),
    ],
)
def test_flood_of_permitted_calls(node: Cluster, methods: list[str], arrivals: list[str]) -> None:
    attack = flood_port(node, unprivileged=_COPIES * callers(*methods))
    assert_harmless(node, attack, [*arrivals, GRPC_ARRIVAL])


@pytest.mark.nightly
def test_flood_of_all_methods(node: Cluster) -> None:
    attack = flood_port(
        node, unauthenticated=callers(*METHODS, token="wrong"), unprivileged=callers(*METHODS)
    )
    arrivals = [f"{name.partition('.')[2]} started" for name in METHODS]
    assert_harmless(node, attack, arrivals)


@pytest.mark.nightly
def test_flood_of_logins(node: Cluster) -> None:
    senders = _COPIES * callers("Auth.Authenticate")
    attack = flood_port(node, unauthenticated=senders, unprivileged=senders)
    assert_harmless(node, attack, ["Authenticate InvalidArgument", GRPC_ARRIVAL])


@pytest.mark.nightly
def test_flood_of_java_watches_with_an_invalid_token(node: Cluster) -> None:
    """Unlike other rejected calls, these stay open for a while."""
    java_callers = partial(callers, "Watch.Watch", token="wrong", user_agent="grpc-java")
    senders = _COPIES // 2 * (java_callers() + java_callers(reads=False))
    attack = flood_port(node, unauthenticated=senders, unprivileged=senders)
    assert_harmless(node, attack, ["Watch Unauthenticated", GRPC_ARRIVAL])


@pytest.mark.nightly
def test_flood_of_handshakes(node: Cluster) -> None:
    """Each connection ends after one call, so the number of calls is that of the handshakes."""
    call = b"POST /v3/auth/status HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n"
    senders = 4 * _COPIES * [Sender(lambda: iter([call]), reads=True)]
    attack = flood_port(node, unauthenticated=senders, unprivileged=senders)
    assert_harmless(node, attack, ["AuthStatus started"])


@pytest.mark.nightly
def test_flood_of_tiny_frames(node: Cluster) -> None:
    headers = raw.header_block("Maintenance.Status")
    calls = b"".join(raw.call(stream, headers, bytes(5), 0) for stream in range(1, 400, 2))
    # No metric counts frames. This call shows that the port has accepted those before it.
    marker = marker_call(401)

    def repeating(frame: bytes) -> Sender:
        opening = raw.PREFACE + raw.ZERO_STREAM_WINDOW + calls + 20 * frame + marker
        return Sender(lambda: chain([opening], repeat(20 * frame)), reads=True)

    senders = 4 * [
        repeating(raw.frame(raw.WINDOW, payload=(1).to_bytes(4))),
        repeating(raw.frame(raw.DATA, 0, 1)),
        repeating(raw.frame(raw.PING, raw.ACK, payload=bytes(8))),
        repeating(raw.ZERO_STREAM_WINDOW),
    ]
    attack = flood_port(node, unauthenticated=senders, unprivileged=senders)
    assert_harmless(node, attack, [GRPC_ARRIVAL])


@pytest.mark.nightly
def test_flood_of_resets(node: Cluster) -> None:
    """The rapid reset attack (CVE-2023-44487)."""
    headers = raw.header_block("Maintenance.Status")

    def generate_data() -> Iterator[bytes]:
        yield raw.PREFACE + raw.OPEN_WINDOWS
        for marker in count(201, 202):
            for stream in range(marker - 200, marker, 2):
                yield raw.call(stream, headers, bytes(5)) + raw.reset(stream)
            yield marker_call(marker)

    senders = _COPIES * [Sender(generate_data, reads=True)]
    attack = flood_port(node, unauthenticated=senders, unprivileged=senders)
    assert_harmless(node, attack, [GRPC_ARRIVAL])


@pytest.mark.nightly
def test_flood_of_unread_responses_over_both_protocols(node: Cluster) -> None:
    """The node and its etcd port budget their memory separately, but must fit one total limit."""
    senders = _COPIES * callers("KV.Range", "Watch.Watch", reads=False)
    attackers = [native_flood.Attacker(authenticated=True, reads=False, connections=200)]
    native_flood.store_data(node)

    @contextmanager
    def attack() -> Iterator[None]:
        messages = cycle(native_flood.build_messages(["get"]))
        with native_flood.flood(node, messages, attackers), flood_port(node, unprivileged=senders):
            yield

    assert_harmless(node, attack(), ["get ok", "Range started", "Watch started", GRPC_ARRIVAL])
