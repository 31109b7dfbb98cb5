"""The per-principal lease limit, which stops one client identity from taking all leases.

The BOOTSTRAPPED entry sets a new cluster's feature level.
"""

import pytest

from dkv.errors import Code
from dkv.ids import INSECURE_PRINCIPAL
from dkv.limits import MAX_LEASES
from dkv.messages.entries import EntryKind
from dkv.protocol import ops
from dkv.protocol.ops import operation
from dkv.protocol.txn import TxnBody, pack_txn
from tests.support.replica import Replica, create_bootstrapped_replica

HALF_OF_LEASES = MAX_LEASES // 2


def grant_leases(replica: Replica, author: str, count: int = 1) -> int:
    """Request `count` new leases as the principal `author`, and return how many were granted."""
    first_id = max(replica.state.leases.by_id, default=0) + 1
    grants = [("lease_grant", lease, 5_000) for lease in range(first_id, first_id + count)]
    codes = [response.code for response in replica.request(*grants, author=author)]
    assert set(codes) <= {Code.OK, Code.LEASE_LIMIT_EXCEEDED}
    return codes.count(Code.OK)


@pytest.mark.ci
def test_principal_gets_half_of_leases_not_held_by_others() -> None:
    replica = create_bootstrapped_replica()
    assert grant_leases(replica, "greedy", HALF_OF_LEASES - 1) == HALF_OF_LEASES - 1
    two_grants = pack_txn(
        TxnBody(
            (),
            (
                ops.LeaseGrant(MAX_LEASES, ttl_ms=5_000),
                ops.LeaseGrant(MAX_LEASES + 1, ttl_ms=5_000),
            ),
            (),
        )
    )
    assert (
        replica.request(operation("txn", body=two_grants), author="greedy")[0].code
        == Code.LEASE_LIMIT_EXCEEDED
    )
    assert grant_leases(replica, "greedy", 2) == 1
    replica.request(("lease_renew", 1), author="greedy")
    replica.state.commit()
    replica.state.store.poll_commit(wait=True)
    replica = replica.restart()
    assert grant_leases(replica, "greedy") == 0
    replica.request(("lease_revoke", 1), author="greedy")
    assert grant_leases(replica, "greedy", 2) == 1
    assert grant_leases(replica, "second", HALF_OF_LEASES // 2 + 1) == HALF_OF_LEASES // 2
    assert grant_leases(replica, "anna") == 1
    replica.cluster_time_ms = 5_000
    while replica.state.leases.by_id:
        replica.apply_entry(EntryKind.EXPIRE)
    assert replica.state.leases.count_owned_by("greedy") == 0


@pytest.mark.ci
def test_insecure_cluster_has_no_per_principal_limit() -> None:
    assert (
        grant_leases(create_bootstrapped_replica(), INSECURE_PRINCIPAL, MAX_LEASES + 1)
        == MAX_LEASES
    )
