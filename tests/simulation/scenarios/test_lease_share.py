"""Tests that leaked leases cannot stop locks, and that each principal keeps to its share."""

from random import Random

import pytest

from dkv._errors import Code
from dkv.client import Do, Rejected
from dkv.recipes import AsyncRegistration, AsyncWorkQueue
from dkv_actors.core.kv.leases import is_short
from dkv_actors.core.limits import StateLimits
from dkv_actors.core.messages.entries import EntryKind
from tests.support.actors.replica import create_bootstrapped_replica
from tests.support.seeds import seeds
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World

LIMITS = StateLimits(leases_max=24, leases_reserved=8)
AUTHORS = ("greedy", "greedy", "anna", "ben")


def check_lease_fair_share(seed: int) -> None:
    """A replica that restarts rebuilds its counts, and must decide like one that does not."""
    rng = Random(seed)
    steady = create_bootstrapped_replica(LIMITS)
    restarted = create_bootstrapped_replica(LIMITS)
    covered_cases = set()
    for step in range(600):
        author = rng.choice(AUTHORS)
        lease = rng.randint(1, 200)
        ttl_ms = rng.choice((5_000, 10**9))
        leases = dict(steady.state.leases.by_id)
        is_grant = lease not in leases
        op = (rng.choice(("lease_renew", "lease_revoke")), lease)
        op = ("lease_grant", lease, ttl_ms) if is_grant else op
        code = steady.request(op, author=author)[0].code
        assert restarted.request(op, author=author)[0].code == code

        if is_grant:
            covered_cases.add((is_short(ttl_ms), code))
            owned = [record for record in leases.values() if record.owner == author]
            short = [record for record in leases.values() if is_short(record.ttl_ms)]
            if code is Code.OK:
                assert len(owned) < LIMITS.leases_max // 2
                assert len(leases) < LIMITS.leases_max
                assert is_short(ttl_ms) or len(leases) < LIMITS.leases_max - LIMITS.leases_reserved
            elif is_short(ttl_ms):
                # Only short leases can cause the refusal of a short one.
                assert len(short) >= LIMITS.leases_reserved // 2

        elapsed_ms = rng.randrange(300)
        for replica in (steady, restarted):
            replica.cluster_time_ms += elapsed_ms
            replica.apply_entry(EntryKind.EXPIRE)
        if step % 100 == 99:
            restarted.state.commit()
            restarted.state.store.poll_commit(wait=True)
            restarted = restarted.restart()
    assert len(covered_cases) == 4


@pytest.mark.parametrize("seed", seeds(2))
def test_shares_and_reserve_hold_for_any_mix_of_leases(seed: int) -> None:
    check_lease_fair_share(seed)


def test_recipes_work_with_their_defaults_after_long_leases_are_refused() -> None:
    world = World(seed=1, names=["n1"], limits=LIMITS, traced=False)
    world.serve()
    with ClientProcess(world, "app") as app:
        kv = app.kv
        for _ in range(LIMITS.leases_max - LIMITS.leases_reserved):
            app.run(kv.lease_grant(3_600))
        with pytest.raises(Rejected, match=r"TTL above 60 s.*; revoke unused leases"):
            app.run(kv.lease_grant(3_600))
        with pytest.raises(Rejected, match="TTL above 60 s"):
            app.run(kv.put("cached", "value", ttl=3_600))

        assert app.run(kv.lock("lock").acquire()).remaining
        assert app.run(kv.election("election").campaign("me")).remaining
        app.run(AsyncRegistration(kv, "service", "address").start())
        queue = AsyncWorkQueue(kv, "queue")
        app.run(queue.put("job"))
        assert app.run(queue.claim(timeout=0)) is not None

        grants = [Do.lease_grant(lease, 60) for lease in range(1, LIMITS.leases_reserved + 1)]
        with pytest.raises(Rejected, match="has reached its limit; revoke unused leases"):
            app.run(kv.txn(then=grants))
