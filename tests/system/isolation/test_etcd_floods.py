"""A flood of the etcd port does not cost other users their locks or events, or lock out admins.

Every method is flooded by four kinds of attackers at once: with and without credentials, and
reading or ignoring their responses. `make test-long` also runs each kind on its own.

A node's etcd port is the child process that serves etcd's API. The victim is an ordinary user who
holds a lock, and must make progress during a flood. Tests marked `scalable` run at a larger size
under `make test-long`, which sets `IS_LONG`.
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain, product, repeat

import pytest

from dkv.client import Rejected
from dkv.etcd.auth.passwords import hash_password
from dkv.etcd.proto.methods import METHODS
from dkv.etcd.services.registry import HANDLERS
from dkv.protocol.ops import OPERATIONS
from tests.support.etcd import raw
from tests.support.etcd.clients import GrpcClient
from tests.support.sizes import IS_LONG
from tests.system.isolation import native_flood
from tests.system.isolation.etcd_flood import (
    ADMIN,
    ATTACKER_LEASE,
    LARGE_PREFIX,
    Sender,
    create_senders,
    flood,
)
from tests.system.isolation.harness import (
    ATTACKER,
    LOCK_TTL_S,
    RENEWAL_TIMEOUT_S,
    VICTIM,
    VICTIM_PREFIX,
    SharedNode,
    Victim,
    assert_isolated,
)

pytestmark = pytest.mark.scalable

_COPIES = 8 if IS_LONG else 1  # How many times each flooding connection is opened.
_LARGE_KEYS = 8
_RENEWALS = 100  # Pipelined on one stream, as the Go client does when it has many leases.
_WATCH_DEADLINE_S = 600  # The victim's watch must outlast the whole flood.


class EtcdVictim:
    """A user of the etcd port that holds a lock and watches a key."""

    def __init__(self, etcd: GrpcClient) -> None:
        self._etcd = etcd
        self._key = VICTIM_PREFIX + b"etcd/watched"
        self._lease = etcd("Lease.LeaseGrant", TTL=LOCK_TTL_S)["ID"]
        name = VICTIM_PREFIX + b"etcd/lock%d" % self._lease
        self._lock_key = etcd("Lock.Lock", name=name, lease=self._lease)["key"]
        self._watch = etcd.stream(
            "Watch.Watch", _WATCH_DEADLINE_S, create_request={"key": self._key}
        )
        assert "canceled" not in next(self._watch)

    def assert_progress(self) -> None:
        """Complete renewals, a write and its event, and check the lock."""
        with self._etcd.stream("Lease.LeaseKeepAlive", RENEWAL_TIMEOUT_S) as renewals:
            for _ in range(_RENEWALS):
                renewals.send(ID=self._lease)
            revision = self._etcd("KV.Put", key=self._key)["header"]["revision"]
            assert next(self._watch)["events"][0]["kv"]["mod_revision"] == revision
            for _ in range(_RENEWALS):
                assert next(renewals).get("TTL") == LOCK_TTL_S
        assert self._etcd("KV.Range", key=self._lock_key).get("count") == 1


@pytest.fixture(scope="module", autouse=True)
def _create_admin(node: SharedNode) -> None:
    with node.client() as kv:
        kv.access_user(ADMIN, "admin", hash_password("sesame"))
    node.certify(ADMIN)  # Issue the TLS certificate and key that `node.pair(ADMIN)` returns.


@pytest.fixture(autouse=True)
def _restore_attacker_data(node: SharedNode) -> None:
    """Restore what an earlier flood has deleted."""
    with node.client(principal=ATTACKER) as kv:
        with suppress(Rejected):  # The lease may still exist.
            kv.execute("grant", lease=ATTACKER_LEASE, ttl_ms=10**8)
        if kv.count(LARGE_PREFIX + b"value") < _LARGE_KEYS:
            for number in range(_LARGE_KEYS):
                kv.put(LARGE_PREFIX + b"value%d" % number, bytes(1_000_000))


def assert_admin_connects(node: SharedNode) -> None:
    """Check that an admin can connect from the attacker's host, by certificate and by password."""
    with node.tls_json(node.pair(ADMIN)) as gateway:
        assert gateway("/v3/auth/user/list")[0] == 200
    with node.tls_grpc(token=node.log_in(ADMIN)) as etcd:
        assert ADMIN in etcd("Auth.UserList")["users"]


def assert_harmless(
    node: SharedNode, victim: Victim, *, unauthenticated: list[Sender], unprivileged: list[Sender]
) -> None:
    senders = [
        *product([node.tls()], unauthenticated),
        *product([node.tls(node.pair(ATTACKER))], unprivileged),
    ]
    etcd_pid = node.etcd_pid()
    with node.tls_grpc(node.pair(VICTIM)) as etcd:
        etcd_victim = EtcdVictim(etcd)
        with flood(node.address(), senders * _COPIES, etcd_victim.assert_progress):
            assert_isolated(node, victim, etcd_victim.assert_progress)
            assert_admin_connects(node)
    assert node.etcd_pid() == etcd_pid
    assert not re.findall(r"(?:Traceback|unexpected|internal error).*", node.read_log("n1"))


def _senders(methods: list[str], token: str, *reads: bool) -> list[Sender]:
    """Return attackers for each method and each value of `reads`: whether to read responses."""
    cases = product(methods, reads)
    return [sender for name, read in cases for sender in create_senders(METHODS[name], token, read)]


# All methods without a handler are rejected by the same code, so they share one flood.
_METHOD_GROUPS = {name: [name] for name in HANDLERS} | {
    "unsupported": sorted(METHODS.keys() - HANDLERS)
}


@pytest.mark.parametrize("group", _METHOD_GROUPS)
def test_method_flood_harms_no_other_user(node: SharedNode, victim: Victim, group: str) -> None:
    unauthenticated = _senders(_METHOD_GROUPS[group], "wrong", True, False)
    unprivileged = _senders(_METHOD_GROUPS[group], "", True, False)
    assert_harmless(node, victim, unauthenticated=unauthenticated, unprivileged=unprivileged)


@pytest.mark.long
@pytest.mark.parametrize("reads", [True, False], ids=["reading", "not reading"])
@pytest.mark.parametrize("has_user", [False, True], ids=["unauthenticated", "unprivileged"])
@pytest.mark.parametrize("group", _METHOD_GROUPS)
def test_single_attacker_harms_no_other_user(
    node: SharedNode, victim: Victim, group: str, has_user: bool, reads: bool
) -> None:
    senders = _senders(_METHOD_GROUPS[group], "", reads)
    if has_user:
        assert_harmless(node, victim, unauthenticated=[], unprivileged=senders)
    else:
        assert_harmless(node, victim, unauthenticated=senders, unprivileged=[])


def test_frame_and_handshake_flood_harms_no_other_user(node: SharedNode, victim: Victim) -> None:
    headers = raw.header_block("Maintenance.Status")
    calls = b"".join(raw.call(stream, headers, bytes(5), 0) for stream in range(1, 400, 2))

    def repeating(frame: bytes) -> Sender:
        def generate_data() -> Iterator[bytes]:
            return chain([raw.PREFACE + raw.ZERO_STREAM_WINDOW + calls], repeat(20 * frame))

        return Sender(generate_data, reads=True)

    senders = [
        repeating(raw.frame(raw.WINDOW, payload=(1).to_bytes(4))),  # each wakes all streams
        repeating(raw.frame(raw.DATA, 0, 1)),
        repeating(raw.frame(raw.PING, raw.ACK, payload=bytes(8))),
        repeating(raw.ZERO_STREAM_WINDOW),
        Sender(lambda: iter([b"PRI, but no preface of HTTP/2"]), reads=True),  # reconnects at once
    ]
    assert_harmless(node, victim, unauthenticated=4 * senders, unprivileged=4 * senders)


def test_large_reads_over_both_protocols_harm_no_other_user(
    node: SharedNode, victim: Victim
) -> None:
    """The node and its etcd port budget their memory separately, but must fit one total limit."""
    attackers = [
        native_flood.Attacker(authenticated=True, reads=reads, connections=25 * _COPIES)
        for reads in (True, False)
    ]
    senders = _senders(["KV.Range"], "", True, False)
    native_flood.store_data(node)
    with native_flood.flood(node, OPERATIONS["list"], attackers):
        assert_harmless(node, victim, unauthenticated=senders, unprivileged=senders)
