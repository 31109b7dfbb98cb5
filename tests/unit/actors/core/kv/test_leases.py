"""The lease limit, each principal's share of it, and the reserve for short leases."""

from itertools import count

import pytest

from dkv._errors import Code
from dkv._protocol import ops
from dkv._protocol.ops import operation
from dkv._protocol.txn import TxnBody, pack_txn
from dkv_actors.core.limits import MAX_SHORT_LEASE_TTL_MS, StateLimits
from dkv_actors.core.messages.entries import EntryKind
from dkv_actors.core.messages.payloads import TRUSTED_CALLER, Caller, Credential
from tests.support.actors.replica import Replica, create_bootstrapped_replica, write_as

LIMITS = StateLimits(leases_max=110, leases_reserved=10)
SHORT_MS = MAX_SHORT_LEASE_TTL_MS
LONG_MS = SHORT_MS + 1
GREEDY = Caller("greedy", "writer")
ANNA = Caller("anna", "writer")
_lease_ids = count(1)


def exhaust(replica: Replica, caller: Caller, ttl_ms: int) -> int:
    """Request more leases than the limit allows, and return how many were granted."""
    grants = [("lease_grant", next(_lease_ids), ttl_ms) for _ in range(LIMITS.leases_max + 1)]
    codes = [response.code for response in write_as(replica, caller, *grants)]
    assert set(codes) <= {Code.OK, Code.LEASE_LIMIT_EXCEEDED}
    return codes.count(Code.OK)


def grant_in_txn(replica: Replica, caller: Caller, *ttls_ms: int) -> Code:
    grants = tuple(ops.LeaseGrant(next(_lease_ids), ttl_ms) for ttl_ms in ttls_ms)
    txn = operation("txn", body=pack_txn(TxnBody((), grants, ())))
    return write_as(replica, caller, txn)[0].code


@pytest.fixture
def replica() -> Replica:
    return create_bootstrapped_replica(LIMITS)


def test_principal_gets_half_of_leases_not_held_by_others(replica: Replica) -> None:
    assert exhaust(replica, GREEDY, SHORT_MS) == 55
    assert exhaust(replica, ANNA, SHORT_MS) == 28
    replica.cluster_time_ms = SHORT_MS
    replica.apply_entry(EntryKind.EXPIRE)
    assert replica.state.leases.count_of_largest_owner() == 0
    assert exhaust(replica, ANNA, SHORT_MS) == 55


def test_long_leases_leave_the_reserve_of_a_share(replica: Replica) -> None:
    assert exhaust(replica, GREEDY, LONG_MS) == 50
    assert exhaust(replica, GREEDY, SHORT_MS) == 5
    assert replica.state.leases.count_of_largest_owner() == 55


def test_long_leases_of_others_leave_the_reserve_of_a_share(replica: Replica) -> None:
    exhaust(replica, GREEDY, LONG_MS)
    for number in range(10):
        exhaust(replica, Caller(f"user{number}", "writer"), LONG_MS)
    assert len(replica.state.leases.by_id) == 100
    assert exhaust(replica, GREEDY, SHORT_MS) == 5
    assert exhaust(replica, ANNA, SHORT_MS) == 3


@pytest.mark.parametrize(
    "caller", [TRUSTED_CALLER, Caller("anyone", "writer", credential=Credential.ANONYMOUS)]
)
def test_unauthenticated_clients_have_a_reserve_but_no_share(
    replica: Replica, caller: Caller
) -> None:
    assert exhaust(replica, caller, LONG_MS) == 100
    assert exhaust(replica, caller, SHORT_MS) == 10
    assert replica.state.leases.count_of_largest_owner() == 0


def test_grants_of_one_txn_count_together(replica: Replica) -> None:
    assert grant_in_txn(replica, GREEDY, *[LONG_MS] * 51) is Code.LEASE_LIMIT_EXCEEDED
    assert grant_in_txn(replica, GREEDY, *[LONG_MS] * 50) is Code.OK
    exhaust(replica, ANNA, LONG_MS)
    assert grant_in_txn(replica, GREEDY, *[SHORT_MS] * 6) is Code.LEASE_LIMIT_EXCEEDED
    assert grant_in_txn(replica, GREEDY, *[SHORT_MS] * 5) is Code.OK
