"""Tests the fair sharing of leases near the cluster-wide limit.

A principal is granted a lease only while it owns fewer leases than remain free. A replica must
decide the same way after a restart, when it has to rebuild its counts.

A request's `author` is the principal (the user) that sends it.
"""

from random import Random

import pytest

from dkv.errors import Code
from dkv.limits import MAX_LEASES
from dkv.messages.entries import EntryKind
from tests.support.replica import create_bootstrapped_replica
from tests.support.seeds import seeds


def check_lease_fair_share(seed: int) -> None:
    """Grant, renew and revoke leases at random while one principal is close to its share."""
    rng = Random(seed)
    replica = create_bootstrapped_replica()
    # These leases never expire. The loop below uses only the ids 1 to 20.
    permanent_count = MAX_LEASES // 2 - 4
    replica.request(
        *[("lease_grant", 100 + n, 10**9) for n in range(permanent_count)], author="greedy"
    )
    covered_cases = set()
    for step in range(300):
        author = rng.choice(("greedy", "greedy", "anna"))
        lease = rng.randint(1, 20)
        leases = replica.state.leases.by_id
        if lease in leases:
            replica.request((rng.choice(("lease_renew", "lease_revoke")), lease), author=author)
        else:
            owners = [leases[n].owner for n in range(1, 21) if n in leases]
            owned_count = owners.count(author) + (permanent_count if author == "greedy" else 0)
            expected_code = (
                Code.OK if owned_count < MAX_LEASES - len(leases) else Code.LEASE_LIMIT_EXCEEDED
            )
            assert (
                replica.request(("lease_grant", lease, 5_000), author=author)[0].code
                == expected_code
            )
            covered_cases.add((author, expected_code))
        # Advance the timestamp of the log entries, and expire the leases that are then due.
        replica.cluster_time_ms += rng.randrange(300)
        replica.apply_entry(EntryKind.EXPIRE)
        if step == 150:
            replica.state.commit()
            replica.state.store.poll_commit(wait=True)
            replica = replica.restart()
    assert covered_cases == {
        ("greedy", Code.OK),
        ("greedy", Code.LEASE_LIMIT_EXCEEDED),
        ("anna", Code.OK),
    }


@pytest.mark.parametrize("seed", seeds(2))
def test_principal_gets_lease_only_while_it_owns_fewer_than_are_free(seed: int) -> None:
    check_lease_fair_share(seed)
