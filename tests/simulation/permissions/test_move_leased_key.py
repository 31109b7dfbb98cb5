"""A move keeps the key's lease, so only the lease's owner may move a leased key.

A move renames all keys under a prefix. A lease's owner is the user (`author`) who granted it.
"""

from dkv.errors import Code
from dkv.messages.entries import EntryKind, pack_bootstrapped
from dkv.protocol import ops
from dkv.release import CURRENT_RELEASE
from tests.support.replica import Replica


def check_move_of_leased_key(seed: int) -> None:
    """Move a leased key as another principal and as the owner. The seed picks the lease id."""
    lease = seed + 1
    replica = Replica()
    # This entry completes the cluster's bootstrap, and enables all features of this release.
    replica.apply_entry(EntryKind.BOOTSTRAPPED, pack_bootstrapped(CURRENT_RELEASE.level))
    replica.request(ops.LeaseGrant(lease, ttl_ms=60_000).to_wire(), author="owner")
    replica.request(ops.Put(b"old/key", b"value", lease=lease).to_wire(), author="owner")
    move = ops.Copy(prefix=b"old/", to=b"new/", move=True).to_wire()

    (response,) = replica.request(move, author="other")
    assert response.code is Code.DENIED

    (response,) = replica.request(move, author="owner")
    assert response.code is Code.OK
    assert replica.state.leased_keys.keys(lease) == (b"new/key",)


def test_only_the_lease_owner_can_move_a_leased_key() -> None:
    check_move_of_leased_key(seed=1)
