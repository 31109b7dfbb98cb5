"""Many processes share one lock, while they and the nodes are killed, and clocks are wrong."""

import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

import pytest

from tests.support.processes.cluster import Cluster
from tests.support.sizes import IS_LONG
from tests.system.guarantees import contender
from tests.system.guarantees.client_pool import WAIT_TIMEOUT_S, Crowd
from tests.system.guarantees.clock_skew import OFFSETS_H, SkewedCluster, with_clock
from tests.system.guarantees.contender import LOCK, TTL_S
from tests.system.guarantees.lock_history import Ledger

CLIENTS, ROUNDS = (50, 24) if IS_LONG else (4, 2)
NAMES = [f"c{number}" for number in range(CLIENTS)]
PROMISED_S = 0.95 * TTL_S

pytestmark = [
    pytest.mark.skipif(not shutil.which("faketime"), reason="faketime is not installed"),
    pytest.mark.scalable,
    pytest.mark.timeout(3_600 if IS_LONG else 180),
]


class Storm:
    def __init__(self, cluster: Cluster, crowd: Crowd, ledger: Ledger) -> None:
        self._cluster = cluster
        self._crowd = crowd
        self._ledger = ledger
        self._trap = cluster.directory / "trap"
        self._dice = Random(1)

    def run(self, rounds: int) -> None:
        for name in NAMES:
            self._start(name)
        self._wait_for_writes(*NAMES)
        for number in range(rounds):
            self._round(kills_holder=number % 2 == 1, kills_leader=number % 4 in (1, 2))
        self._wait_for_writes(*NAMES)

    def _round(self, kills_holder: bool, kills_leader: bool) -> None:
        """Of the holder and another client, kill one, and stop the other for more than the TTL."""
        cluster = self._cluster
        crowd = self._crowd
        ledger = self._ledger
        leader = cluster.leader()
        self._trap.touch()
        crowd.wait_until(lambda: ledger.stopped, "a holder stops")
        holder, lease = ledger.stopped.pop()
        other, witness = self._dice.sample([name for name in NAMES if name != holder], 2)
        killed, stopped = (holder, other) if kills_holder else (other, holder)
        if kills_holder:  # the holder stops itself: after a signal from here it might stop twice
            crowd.pause(other)
        crowd.kill(killed)
        self._start(killed)
        if kills_leader:
            cluster.kill(leader)
        crowd.wait_until(lambda: lease in ledger.expired, "the holder's lease expires")
        if kills_leader:
            cluster.start(leader)
        self._wait_for_writes(witness)
        crowd.resume(stopped)
        self._wait_for_writes(stopped)
        cluster.wait_serving(leader)

    def _start(self, name: str) -> None:
        self._crowd.start(name, self._trap, launcher=with_clock(NAMES.index(name)))

    def _wait_for_writes(self, *names: str) -> None:
        writes = self._ledger.writes
        before = len(self._ledger.writes)
        self._crowd.wait_until(
            lambda: {write.client for write in writes[before:]} >= {*names}, f"{names} write"
        )


def contend(directory: Path, rounds: int, *, checks_tokens: bool) -> Ledger:
    ledger = Ledger(checks_tokens)
    with SkewedCluster(directory) as cluster, ThreadPoolExecutor(1) as pool:
        cluster.wait_timeout_s = WAIT_TIMEOUT_S
        cluster.start()
        with cluster.client() as kv, kv.watch(prefix=LOCK) as watch:
            following = pool.submit(ledger.follow, watch)
            with Crowd(cluster, contender.__name__, ledger) as crowd:
                Storm(cluster, crowd, ledger).run(rounds)
            leases = {write.lease for write in ledger.writes}
            crowd.wait_until(lambda: leases <= {*ledger.turns}, "each writer has held the lock")
        following.result()
    print(f"\n{CLIENTS} clients, {rounds} killed, {rounds} stopped; {rounds // 2} killed leaders")
    return ledger


def judge(ledger: Ledger) -> None:
    writes = ledger.writes
    lifetimes = ledger.lifetimes()
    stale = ledger.late(writes)
    accepted = sum(write.is_accepted for write in stale)
    together = len(ledger.late(sorted(writes, key=lambda write: write.checked)))
    early = sum(seconds < PROMISED_S for seconds in lifetimes)
    print(
        f"hours that clocks were off: clients {sorted(ledger.client_offsets_h)}, "
        f"leaders {sorted(ledger.leader_offsets_h)}"
        f"\n{len({write.lease for write in writes}):,} holders, {together} at the same time"
        f"\n{len(writes):,} writes, {len(stale)} stale, {accepted} of these accepted"
        f"\n{len(lifetimes)} leases of {TTL_S} s expired, {early} early: "
        f"{min(lifetimes):.3f} to {max(lifetimes):.3f} s after the last renewal was sent"
    )
    assert ledger.client_offsets_h == {*OFFSETS_H}
    assert not early, "leases ended early"
    assert not together, "two clients believed that they held the lock"
    assert stale, "no client has tried a stale token"
    assert not accepted, "stale tokens were accepted"
    assert [write for write in writes if not write.is_accepted] == stale


def test_no_stale_token_is_accepted_and_no_lease_ends_early(tmp_path: Path) -> None:
    judge(contend(tmp_path, ROUNDS, checks_tokens=True))


def test_the_same_test_fails_if_the_resource_does_not_check_tokens(tmp_path: Path) -> None:
    ledger = contend(tmp_path, ROUNDS if IS_LONG else 1, checks_tokens=False)
    with pytest.raises(AssertionError, match=r"^stale tokens were accepted"):
        judge(ledger)
