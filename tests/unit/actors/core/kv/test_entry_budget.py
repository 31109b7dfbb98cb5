"""No log entry exceeds its budget, and no write's outcome depends on the rest of its entry."""

import pytest

from dkv._errors import Code
from dkv_actors.core.limits import MAX_SESSION_CACHE_BYTES
from dkv_actors.core.messages.entries import EntryKind
from dkv_actors.core.messages.payloads import pack_batch, pack_request
from tests.support.actors.entry_budget import (
    MAX_KEY_BYTES,
    MAX_KEYS,
    check_entries_stay_within_budget,
    small_budget,
)
from tests.support.actors.replica import Replica, create_bootstrapped_replica, unpack_op_responses
from tests.support.protocol.requests import leased_put, txn
from tests.support.seeds import seeds


@pytest.mark.parametrize("seed", seeds(20))
def test_entries_stay_within_budget(seed: int) -> None:
    check_entries_stay_within_budget(seed)


def create_replica_with_lease(key_count: int) -> Replica:
    replica = create_bootstrapped_replica()
    puts = [leased_put(b"%02d" % number, 1) for number in range(key_count)]
    replica.request(("lease_grant", 1, 5_000), *puts)
    return replica


def test_requests_share_the_budget_of_their_entry() -> None:
    replica = create_replica_with_lease(MAX_KEYS + 1)
    ops = ("delete_range", b"00", b"01"), ("lease_revoke", 1), ("delete_range", b"01", b"02")
    requests = tuple(pack_request("anna", 0, 0, 0, (op,)) for op in ops)
    with small_budget():
        results = replica.apply_entry(EntryKind.COMMANDS, pack_batch("n1", 1, 1, requests))
    codes = [unpack_op_responses(response)[0].code for response in results.responses]
    assert codes == [Code.OK, Code.DEFERRED, Code.OK]


@pytest.mark.parametrize(("key_count", "key_size"), [(MAX_KEYS, 1), (2, MAX_KEY_BYTES // 2)])
def test_lease_holds_what_one_entry_can_delete(key_count: int, key_size: int) -> None:
    replica = create_replica_with_lease(0)
    puts = [leased_put(b"%d" % number * key_size, 1) for number in range(key_count)]
    with small_budget():
        responses = replica.request(*puts, *puts, leased_put(b"x", 1))
        assert [each.code for each in responses] == [Code.OK] * 2 * key_count + [
            Code.LEASE_LIMIT_EXCEEDED
        ]
        assert replica.execute("lease_revoke", lease=1).result == key_count
    assert not list(replica.state.keys.live)


def test_oversized_lease_is_usable_but_cannot_grow() -> None:
    replica = create_replica_with_lease(MAX_KEYS + 1)
    ops = ("lease_renew", 1), leased_put(b"00", 1), leased_put(b"new", 1), txn(("lease_revoke", 1))
    with small_budget():
        codes = [response.code for response in replica.request(*ops)]
    assert codes == [Code.OK, Code.OK, Code.LEASE_LIMIT_EXCEEDED, Code.TXN_TOO_LARGE]


def test_oversized_lease_ends_with_its_first_keys() -> None:
    replica = create_replica_with_lease(MAX_KEYS + 1)
    with small_budget():
        assert replica.execute("lease_revoke", lease=1).result == MAX_KEYS + 1
    (orphan,) = replica.state.keys.live
    assert replica.execute("put", key=orphan, value=b"", ignore_lease=True).code is Code.OK
    assert replica.execute("lease_renew", lease=1).result == 0
    assert replica.request(leased_put(b"new", 1))[0].code is Code.LEASE_NOT_FOUND
    assert replica.request(("lease_grant", 1, 5_000))[0].code is Code.LEASE_EXISTS
    replica.apply_entry(EntryKind.EXPIRE)
    assert not list(replica.state.keys.live)
    assert replica.request(("lease_grant", 1, 5_000))[0].code is Code.OK


def test_session_with_full_cache_cannot_run_transactions() -> None:
    replica = create_bootstrapped_replica()
    session_id = replica.session()
    replica.state.sessions._sessions[session_id].size_bytes = MAX_SESSION_CACHE_BYTES + 1
    assert (
        replica.request(txn(), session=session_id, first_sequence=1)[0].code is Code.TXN_TOO_LARGE
    )
