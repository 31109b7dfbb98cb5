"""One certificate name cannot take all leases."""

from dkv.errors import Code
from dkv.ids import INSECURE_PRINCIPAL
from dkv.limits import MAX_LEASES
from dkv.messages.entries import EntryKind, pack_bootstrapped
from dkv.protocol import ops
from dkv.protocol.ops import operation
from dkv.protocol.txn import TxnBody, pack_txn
from dkv.release import FEATURE_LEVEL_3
from tests.support.replica import Replica

HALF = MAX_LEASES // 2


def replica_at(level: int) -> Replica:
    replica = Replica()
    replica.apply_entry(EntryKind.BOOTSTRAPPED, pack_bootstrapped(level, b"nonce"))
    return replica


def granted(replica: Replica, author: str, count: int = 1) -> int:
    """Ask for so many new leases, and return how many were granted."""
    first = max(replica.state.leases.by_id, default=0) + 1
    grants = [("grant", lease, 5_000) for lease in range(first, first + count)]
    codes = [answer.code for answer in replica.request(*grants, author=author)]
    assert set(codes) <= {Code.OK, Code.LEASES_FULL}
    return codes.count(Code.OK)


def test_a_name_gets_half_of_the_leases_that_others_have_left() -> None:
    replica = replica_at(FEATURE_LEVEL_3)
    assert granted(replica, "greedy", HALF - 1) == HALF - 1
    two = pack_txn(
        TxnBody((), (ops.Grant(MAX_LEASES, 5_000), ops.Grant(MAX_LEASES + 1, 5_000)), ())
    )
    assert replica.request(operation("txn", body=two), author="greedy")[0].code == Code.LEASES_FULL
    assert granted(replica, "greedy", 2) == 1
    replica.request(("renew", 1), author="greedy")
    replica.state.commit()
    replica.state.store.poll_commit(wait=True)
    replica = replica.restart()
    assert granted(replica, "greedy") == 0
    replica.request(("revoke", 1), author="greedy")
    assert granted(replica, "greedy", 2) == 1
    assert granted(replica, "second", HALF // 2 + 1) == HALF // 2
    assert granted(replica, "anna") == 1
    replica.cluster_time_ms = 5_000
    while replica.state.leases.by_id:
        replica.apply_entry(EntryKind.EXPIRE)
    assert replica.state.leases.count_owned_by("greedy") == 0


def test_without_certificates_the_only_name_gets_all_leases() -> None:
    assert granted(replica_at(FEATURE_LEVEL_3), INSECURE_PRINCIPAL, MAX_LEASES + 1) == MAX_LEASES
