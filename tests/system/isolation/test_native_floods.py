"""No flood of any operation of the native protocol harms another user.

The victim is an ordinary user who holds a lock, and must make progress during a flood. Tests marked
`scalable` run at a larger size under `make test-long`.

The native protocol is dkv's own, as opposed to etcd's API. An `Attacker` is a group of connections:
`reads` is whether they read their responses, and `burst` is how many messages each sends without a
pause.
"""

from itertools import repeat

import pytest

from dkv.limits import ClusterLimits
from dkv.protocol.frames import pack_message
from dkv.protocol.ops import OPERATIONS
from dkv.protocol.validation import Validator
from dkv.release import CURRENT_RELEASE
from tests.system.isolation.harness import (
    ATTACKER_PREFIX,
    LOCK_TTL_S,
    VICTIM,
    VICTIM_PREFIX,
    SharedNode,
    Victim,
    assert_isolated,
)
from tests.system.isolation.native_flood import (
    Attacker,
    flood,
    flood_with,
    open_all_sessions,
    sample_operation,
    store_data,
    unacknowledged_writes,
)


def test_flood_operations_are_valid() -> None:
    """A malformed operation would be rejected before it costs anything."""
    # `level` is the cluster version, which determines the available operations.
    validator = Validator(ClusterLimits(), CURRENT_RELEASE.level)
    for kind in OPERATIONS.values():
        assert validator.check(sample_operation(kind, ATTACKER_PREFIX)) is kind


@pytest.mark.scalable
@pytest.mark.parametrize("name", OPERATIONS)
def test_all_attackers_at_once_harm_no_other_user(
    node: SharedNode, victim: Victim, name: str
) -> None:
    attackers = [
        Attacker(authenticated=False, reads=True, connections=25),
        Attacker(authenticated=False, reads=False, connections=25),
        Attacker(authenticated=True, reads=True, connections=250),
        Attacker(authenticated=True, reads=False, connections=100),
    ]
    store_data(node)
    with flood(node, OPERATIONS[name], attackers):
        assert_isolated(node, victim)


@pytest.mark.scalable
@pytest.mark.parametrize("authenticated", [False, True], ids=["unauthenticated", "unprivileged"])
def test_pipelined_tiny_messages_harm_no_other_user(
    node: SharedNode, victim: Victim, authenticated: bool
) -> None:
    attackers = [
        Attacker(authenticated, reads, connections=100, burst=1_000) for reads in (True, False)
    ]
    message = pack_message(1, (("get", ATTACKER_PREFIX),))
    with flood_with(node, repeat(message), attackers):
        assert_isolated(node, victim)


@pytest.mark.scalable
def test_session_exhaustion_does_not_block_other_users(node: SharedNode, victim: Victim) -> None:
    def lock_in_a_new_session() -> None:
        with (
            node.client(principal=VICTIM) as kv,
            kv.lock(VICTIM_PREFIX + b"new", ttl=LOCK_TTL_S) as token,
        ):
            assert token

    # A session deduplicates retries by storing each response until the client acknowledges it. The
    # attacker opens as many sessions as it may, and acknowledges nothing.
    attacker = Attacker(authenticated=True, reads=True, connections=20, burst=100, user="hoarder")
    # It is a separate user, because later tests need a session for the usual attacker. Besides, the
    # node may still disconnect that attacker for the unread messages of its previous flood.
    node.add_user(attacker.user, ATTACKER_PREFIX)
    sessions = open_all_sessions(node, attacker.user)
    assert sessions
    with flood_with(node, unacknowledged_writes(sessions), [attacker]):
        assert_isolated(node, victim, lock_in_a_new_session)


@pytest.mark.long
@pytest.mark.parametrize("reads", [True, False], ids=["reads", "never_reads"])
@pytest.mark.parametrize("authenticated", [False, True], ids=["unauthenticated", "unprivileged"])
@pytest.mark.parametrize("name", OPERATIONS)
def test_long_flood_harms_no_other_user(
    node: SharedNode, victim: Victim, name: str, authenticated: bool, reads: bool
) -> None:
    store_data(node)
    with flood(node, OPERATIONS[name], [Attacker(authenticated, reads, connections=1_000)]):
        assert_isolated(node, victim)
