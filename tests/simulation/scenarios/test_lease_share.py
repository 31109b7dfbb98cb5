"""Near the limit, each replica grants a name a lease exactly while the name has fewer than are
free, whether it has counted all along or has restarted."""

from random import Random

import pytest

from dkv.errors import Code
from dkv.limits import MAX_LEASES
from dkv.messages.entries import EntryKind, pack_bootstrapped
from dkv.release import FEATURE_LEVEL_3
from tests.support.replica import Replica
from tests.support.seeds import seeds


def check_lease_fair_share(seed: int) -> None:
    dice = Random(seed)
    replica = Replica()
    replica.apply_entry(EntryKind.BOOTSTRAPPED, pack_bootstrapped(FEATURE_LEVEL_3, b"nonce"))
    lasting = MAX_LEASES // 2 - 4  # the ids up to 20 come and go
    replica.request(*[("grant", 100 + n, 10**9) for n in range(lasting)], author="greedy")
    seen = set()
    for step in range(300):
        author = dice.choice(("greedy", "greedy", "anna"))
        lease = dice.randint(1, 20)
        leases = replica.state.leases.by_id
        if lease in leases:
            replica.request((dice.choice(("renew", "revoke")), lease), author=author)
        else:
            owners = [leases[n].owner for n in range(1, 21) if n in leases]
            held = owners.count(author) + (lasting if author == "greedy" else 0)
            due = Code.OK if held < MAX_LEASES - len(leases) else Code.LEASES_FULL
            assert replica.request(("grant", lease, 5_000), author=author)[0].code == due
            seen.add((author, due))
        replica.cluster_time_ms += dice.randrange(300)
        replica.apply_entry(EntryKind.EXPIRE)
        if step == 150:
            replica.state.commit()
            replica.state.store.poll_commit(wait=True)
            replica = replica.restart()
    assert seen == {("greedy", Code.OK), ("greedy", Code.LEASES_FULL), ("anna", Code.OK)}


@pytest.mark.parametrize("seed", seeds(2))
def test_a_name_gets_a_lease_while_it_has_fewer_than_are_free(seed: int) -> None:
    check_lease_fair_share(seed)
