"""No flood of any operation of the native protocol harms another user."""

import pytest

from dkv.limits import ClusterLimits
from dkv.release import THIS
from dkv.wire.checking import Checker
from dkv.wire.operations import TABLE
from tests.system.isolation.harness import ATTACKER_PREFIX, SharedNode, Victim, assert_isolated
from tests.system.isolation.native_flood import Attacker, flood, sample, store_data


def test_the_floods_are_well_formed() -> None:
    """A malformed operation would be rejected before it costs anything."""
    checker = Checker(ClusterLimits(), THIS.level)
    for kind in TABLE.values():
        assert checker.check(sample(kind, ATTACKER_PREFIX)) is kind


@pytest.mark.parametrize("name", TABLE)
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
    with flood(node, TABLE[name], attackers):
        assert_isolated(node, victim)


@pytest.mark.long
@pytest.mark.parametrize("reads", [True, False], ids=["reads", "never_reads"])
@pytest.mark.parametrize("authenticated", [False, True], ids=["unauthenticated", "unprivileged"])
@pytest.mark.parametrize("name", TABLE)
def test_a_flood_that_outlasts_the_lock_harms_no_other_user(
    node: SharedNode, victim: Victim, name: str, authenticated: bool, reads: bool
) -> None:
    store_data(node)
    with flood(node, TABLE[name], [Attacker(authenticated, reads, connections=1_000)]):
        assert_isolated(node, victim)
