"""A move keeps the key's lease, so only those who may use the lease may move a leased key."""

from dkv._errors import Code
from dkv._protocol import ops
from dkv._release import CURRENT_RELEASE
from dkv_actors.core.messages.entries import EntryKind, pack_bootstrapped
from dkv_actors.core.messages.payloads import TRUSTED_CALLER, Caller
from tests.support.actors.replica import Replica, write_as
from tests.support.protocol.access import grant_op


def check_move_of_leased_key(seed: int) -> None:
    """Move a leased key as another principal and as the owner. The seed picks the lease id."""
    lease = seed + 1
    replica = Replica()
    # This entry completes the cluster's bootstrap, and enables all features of this release.
    replica.apply_entry(EntryKind.BOOTSTRAPPED, pack_bootstrapped(CURRENT_RELEASE.level))
    replica.request(ops.LeaseGrant(lease, ttl_ms=60_000).to_wire(), author="owner")
    replica.request(ops.Put(b"old/key", b"value", lease=lease).to_wire(), author="owner")
    replica.request(ops.Put(b"private", b"value", lease=lease).to_wire(), author="owner")
    write_as(
        replica, TRUSTED_CALLER, grant_op("other", b"old/", True), grant_op("other", b"new/", True)
    )
    move = ops.Copy(prefix=b"old/", to=b"new/", move=True).to_wire()

    (response,) = write_as(replica, Caller("other"), move)
    assert response.code is Code.DENIED

    (response,) = replica.request(move, author="owner")
    assert response.code is Code.OK
    assert replica.state.leased_keys.keys(lease) == (b"new/key", b"private")


def test_move_needs_permission_for_the_lease() -> None:
    check_move_of_leased_key(seed=1)
