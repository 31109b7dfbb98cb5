"""Mutual exclusion and fencing tokens under crashes, process pauses and clock skew."""

import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

import pytest

from tests.support.processes.cluster import Cluster
from tests.system.guarantees import contender
from tests.system.guarantees.client_pool import WAIT_TIMEOUT_S, ClientPool
from tests.system.guarantees.clock_skew import OFFSETS_H, skewed_cluster, skewed_launcher
from tests.system.guarantees.contender import LOCK, TTL_S
from tests.system.guarantees.lock_history import LockHistory

MIN_LIFETIME_S = 0.95 * TTL_S  # The guarantee leaves 5 % for differences in clock rate.

pytestmark = pytest.mark.skipif(not shutil.which("faketime"), reason="faketime is not installed")


class FaultInjector:
    """Starts the contenders, then kills and pauses contenders and Raft leaders in rounds."""

    def __init__(
        self, cluster: Cluster, clients: ClientPool, history: LockHistory, client_count: int
    ) -> None:
        self._names = [f"c{number}" for number in range(client_count)]
        self._cluster = cluster
        self._clients = clients
        self._history = history
        # The lock holder that finds this file pauses itself just before a write.
        self._pause_file = cluster.directory / "pause"
        self._rng = Random(1)

    def run(self, rounds: int) -> None:
        for name in self._names:
            self._start(name)
        self._wait_for_writes(*self._names)
        for number in range(rounds):
            self._run_round(kills_holder=number % 2 == 1, kills_leader=number % 4 in (1, 2))
        self._wait_for_writes(*self._names)

    def _run_round(self, kills_holder: bool, kills_leader: bool) -> None:
        """Pick the holder and another client. Kill one, and pause the other beyond the TTL."""
        cluster = self._cluster
        clients = self._clients
        history = self._history
        leader = cluster.leader()
        self._pause_file.touch()
        clients.wait_until(lambda: history.paused_holders, "a holder pauses")
        holder, lease = history.paused_holders.pop()
        other, healthy_client = self._rng.sample(
            [name for name in self._names if name != holder], 2
        )
        killed_client = holder if kills_holder else other
        paused_client = other if kills_holder else holder
        # The holder pauses itself. Sending it SIGSTOP as well could pause it twice.
        if kills_holder:
            clients.pause(other)
        clients.kill(killed_client)
        self._start(killed_client)
        if kills_leader:
            cluster.kill(leader)
        clients.wait_until(lambda: lease in history.expired_at, "the holder's lease expires")
        if kills_leader:
            cluster.start(leader)
        self._wait_for_writes(healthy_client)
        clients.resume(paused_client)
        self._wait_for_writes(paused_client)
        cluster.wait_serving(leader)

    def _start(self, name: str) -> None:
        self._clients.start(
            name, self._pause_file, launcher=skewed_launcher(self._names.index(name))
        )

    def _wait_for_writes(self, *names: str) -> None:
        writes = self._history.writes
        before = len(self._history.writes)
        self._clients.wait_until(
            lambda: {write.client for write in writes[before:]} >= {*names}, f"{names} write"
        )


def run_contenders(
    directory: Path, client_count: int, rounds: int, *, checks_tokens: bool
) -> LockHistory:
    history = LockHistory(checks_tokens)
    with skewed_cluster(directory) as cluster, ThreadPoolExecutor(1) as pool:
        cluster.wait_timeout_s = WAIT_TIMEOUT_S
        cluster.start()
        with cluster.client() as kv, kv.watch(prefix=LOCK) as watch:
            watch_future = pool.submit(history.follow, watch)
            with ClientPool(cluster, contender.__name__, history) as clients:
                FaultInjector(cluster, clients, history, client_count).run(rounds)
            leases = {write.lease for write in history.writes}
            clients.wait_until(
                lambda: leases <= {*history.holder_order}, "each writer has held the lock"
            )
        watch_future.result()
    print(
        f"\n{client_count} clients, {rounds} killed, {rounds} stopped; {rounds // 2} killed leaders"
    )
    return history


def check_history(history: LockHistory) -> None:
    writes = history.writes
    # A lifetime runs from a lease's last renewal to its expiry. A write is stale if it follows a
    # write by a later lock holder.
    lifetimes = history.lifetimes()
    stale_writes = history.find_stale(writes)
    accepted_count = sum(write.is_accepted for write in stale_writes)
    # `checked_at` is when the writer confirmed that it held the lock. In that order, a stale write
    # means that two clients held the lock at once.
    overlaps = len(history.find_stale(sorted(writes, key=lambda write: write.checked_at)))
    early_expiries = sum(seconds < MIN_LIFETIME_S for seconds in lifetimes)
    print(
        f"hours that clocks were off: clients {sorted(history.client_offsets_h)}, "
        f"leaders {sorted(history.leader_offsets_h)}"
        f"\n{len({write.lease for write in writes}):,} holders, {overlaps} at the same time"
        f"\n{len(writes):,} writes, {len(stale_writes)} stale, {accepted_count} of these accepted"
        f"\n{len(lifetimes)} leases of {TTL_S} s expired, {early_expiries} early: "
        f"{min(lifetimes):.3f} to {max(lifetimes):.3f} s after the last renewal was sent"
    )
    assert history.client_offsets_h == {*OFFSETS_H}
    assert not early_expiries, "leases expired early"
    assert not overlaps, "two clients held the lock at the same time"
    assert stale_writes, "no client has tried a stale token"
    assert not accepted_count, "stale tokens were accepted"
    assert [write for write in writes if not write.is_accepted] == stale_writes


@pytest.mark.alone
@pytest.mark.parametrize(
    ("client_count", "rounds"),
    [
        (4, 2),
        pytest.param(50, 12, marks=[pytest.mark.nightly, pytest.mark.timeout(900)]),
    ],
)
def test_no_stale_token_is_accepted_and_no_lease_expires_early(
    tmp_path: Path, client_count: int, rounds: int
) -> None:
    check_history(run_contenders(tmp_path, client_count, rounds, checks_tokens=True))


@pytest.mark.nightly
def test_check_fails_if_the_resource_ignores_tokens(tmp_path: Path) -> None:
    history = run_contenders(tmp_path, client_count=4, rounds=1, checks_tokens=False)
    with pytest.raises(AssertionError, match=r"^stale tokens were accepted"):
        check_history(history)
