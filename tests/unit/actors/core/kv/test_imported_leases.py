"""Leases as etcd has them: with 63-bit ids, and without an owner."""

import pytest

from dkv._errors import Code
from dkv._limits import MAX_LEASE_ID
from dkv._protocol.results import LockQueueResult
from dkv_actors.core.kv.leases import NO_OWNER
from dkv_actors.core.kv.store import RecordKind
from dkv_actors.core.messages.entries import EntryKind
from dkv_actors.core.messages.payloads import TRUSTED_CALLER, Caller, Credential
from tests.support.actors.replica import create_bootstrapped_replica, write_as
from tests.support.protocol.access import grant_op

IDS = [1, 2**62, MAX_LEASE_ID]


def test_leases_with_63_bit_ids_survive_a_restart_and_expire() -> None:
    replica = create_bootstrapped_replica()
    for lease in IDS:
        replica.request(
            ("lease_grant", lease, 5_000), ("put", b"lock/%x" % lease, b"", None, lease)
        )
    replica.state.commit()
    replica.state.store.poll_commit(wait=True)
    replica = replica.restart()
    rows, _token = replica.read("leases").result
    assert [row[0] for row in rows] == IDS
    assert replica.state.lock_queue(b"lock", 0) == LockQueueResult(len(IDS), 1, MAX_LEASE_ID)
    replica.cluster_time_ms = 5_000
    replica.apply_entry(EntryKind.EXPIRE)
    assert not replica.state.records.of_kind(RecordKind.LEASE)
    assert not list(replica.state.keys.live)


@pytest.mark.parametrize(
    "op", [("lease_renew", 7), ("lease_revoke", 7), ("put", b"a/new", b"", None, 7)]
)
def test_lease_without_an_owner_needs_write_permission_for_all_keys(op: tuple[object, ...]) -> None:
    replica = create_bootstrapped_replica()
    replica.state.set_lease(7, 5_000, NO_OWNER)
    for key in b"a/1", b"a/2", b"b/1", b"c/1":
        assert replica.execute("put", key=key, value=b"", lease=7).code is Code.OK
    for prefix, write in (b"a/", True), (b"c/", True), (b"b/", False):
        write_as(replica, TRUSTED_CALLER, grant_op("anna", prefix, write))
        assert write_as(replica, Caller("anna"), op)[0].code is Code.DENIED
    write_as(replica, TRUSTED_CALLER, grant_op("anna", b"b/", True))
    assert write_as(replica, Caller("anna"), op)[0].code is Code.OK


@pytest.mark.parametrize("credential", [Credential.ANONYMOUS, Credential.SHARED, Credential.X509])
def test_empty_lease_is_private_unless_created_anonymously(credential: Credential) -> None:
    replica = create_bootstrapped_replica()
    write_as(replica, Caller("first", "writer", credential=credential), ("lease_grant", 7, 5_000))
    expected = Code.DENIED if credential is Credential.X509 else Code.OK
    assert write_as(replica, Caller("app", "writer"), ("lease_renew", 7))[0].code is expected
    assert write_as(replica, Caller("app", "reader"), ("lease_renew", 7))[0].code is Code.DENIED
