"""Which writes are accepted once the live data has reached the quota."""

from collections.abc import Iterable

import pytest

from dkv._errors import Code
from dkv._limits import KIB
from dkv._protocol.ops import operation
from dkv._protocol.schema import RawOp
from dkv_actors.core.limits import MAX_CLAIM_BYTES, MAX_CLAIM_LEASE_KEYS, MIN_QUOTA_MARGIN_BYTES
from tests.support.actors.replica import Replica, create_bootstrapped_replica
from tests.support.protocol.requests import txn

LEASE = 0xA
ABSENT = (("create_revision", "=", 0, b"absent"),)


def put(key: bytes, size: int = 0, **options: object) -> RawOp:
    return operation("put", key=key, value=bytes(size), **options)


def count_accepted(replica: Replica, ops: Iterable[RawOp]) -> int:
    codes = [response.code for response in replica.request(*ops)]
    assert set(codes) <= {Code.OK, Code.QUOTA_EXCEEDED}
    return codes.count(Code.OK)


@pytest.fixture
def replica() -> Replica:
    """A replica whose last write has taken it far beyond its quota."""
    replica = create_bootstrapped_replica()
    replica.quota = KIB
    assert count_accepted(replica, [("lease_grant", LEASE, 9_000), put(b"data", 200 * KIB)]) == 2
    return replica


@pytest.mark.parametrize(
    ("op", "is_accepted"),
    [
        pytest.param(put(b"new"), False, id="new key"),
        pytest.param(put(b"data", 200 * KIB + 1), False, id="larger value"),
        pytest.param(put(b"data", 200 * KIB), True, id="equal size"),
        pytest.param(("add", b"counter"), False, id="new counter"),
        pytest.param(("copy", b"data", b"copy"), False, id="copy"),
        pytest.param(("copy", b"data", b"move", True), True, id="move"),
        pytest.param(txn(("delete", b"data"), put(b"summary")), True, id="net deletion"),
        pytest.param(txn(put(b"new"), when=ABSENT), False, id="no lease"),
        pytest.param(put(b"new", lease=LEASE), False, id="no condition"),
        pytest.param(put(b"lock/a", lease=LEASE), True, id="contender"),
        pytest.param(put(b"leader", lease=LEASE, expected=0), True, id="conditional put"),
        pytest.param(txn(put(b"leader", lease=LEASE), when=ABSENT), True, id="transaction"),
        pytest.param(put(b"lock/a", MAX_CLAIM_BYTES, lease=LEASE), False, id="large claim"),
    ],
)
def test_write_above_quota(replica: Replica, op: RawOp, is_accepted: bool) -> None:
    revision = replica.state.revision
    assert count_accepted(replica, [op]) == is_accepted
    assert replica.state.revision == revision + is_accepted


def test_shared_lease_cannot_fill_margin(replica: Replica) -> None:
    events = [put(b"event%d" % number, lease=LEASE, expected=0) for number in range(40)]
    assert count_accepted(replica, events) == MAX_CLAIM_LEASE_KEYS


def test_margin_is_renewed_only_below_quota(replica: Replica) -> None:
    claim = txn(put(b"claim", lease=LEASE), put(b"k", sequential=True), when=ABSENT)
    before = replica.state.keys.usage.live_bytes
    assert count_accepted(replica, [claim] * 200) < 200
    assert 0 <= before + MIN_QUOTA_MARGIN_BYTES - replica.state.keys.usage.live_bytes < KIB

    replica.state.commit()
    replica.state.store.poll_commit(wait=True)
    replica = replica.restart()
    replica.quota = KIB
    assert not count_accepted(replica, [claim])
    assert count_accepted(replica, [put(b"lock/a", KIB, lease=LEASE)])

    replica.quota = 300 * KIB
    assert count_accepted(replica, [put(b"more", 200 * KIB), claim]) == 2


def test_claim_that_is_retried_after_a_restart_executes_once(replica: Replica) -> None:
    (opened,) = replica.request(("open_session",))
    session, _ttl_ms = opened.result
    claim = put(b"leader", lease=LEASE, expected=0)
    responses = replica.request(claim, session=session, first_sequence=1)
    replica.state.commit()
    replica.state.store.poll_commit(wait=True)
    assert replica.restart().request(claim, session=session, first_sequence=1) == responses
