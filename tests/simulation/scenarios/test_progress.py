"""Runs every workload in the conditions of several seeds. `make sim` runs more."""

from collections.abc import Callable

import pytest

from dkv._limits import MS
from tests.support.seeds import seeds
from tests.support.simulator.progress import workloads
from tests.support.simulator.progress.cluster import (
    FAULTS,
    MBIT,
    SLOWEST_SYNC_US,
    Cluster,
    Conditions,
    Disk,
)

Workload = Callable[[Conditions], None]


@pytest.mark.ci
@pytest.mark.parametrize("workload", workloads.WORKLOADS)
def test_work_gets_done_in_the_worst_promised_conditions(workload: Workload) -> None:
    workload(Conditions(1, 5, 10 * MBIT, 150 * MS, faults=("dead",), via_follower=True))


@pytest.mark.nightly
def test_renewals_may_go_to_a_slower_node_than_the_puts() -> None:
    workloads.lone_renewals(Conditions.generate(109_000_015))


@pytest.mark.ci
@pytest.mark.parametrize("fault", FAULTS)
def test_broken_member_does_not_stop_the_largest_write(fault: str) -> None:
    workloads.largest_write(Conditions(1, faults=(fault,)))


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(4))
@pytest.mark.parametrize("faults", [(), ("dead",)])
@pytest.mark.parametrize("workload", [workloads.lose_leader, workloads.stall_leader])
def test_slowest_disks_replace_their_leader(
    workload: Workload, faults: tuple[str, ...], seed: int
) -> None:
    workload(Conditions(seed, faults=faults, disks=(Disk.steady(SLOWEST_SYNC_US),) * 3))


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(2))
@pytest.mark.parametrize("size", [3, 5])
def test_transfer_on_slow_disks_elects_its_target(size: int, seed: int) -> None:
    """The others' votes take longer than the election timeout. Only the target's own must not."""
    disks = (Disk.steady(300 * MS),) * size
    with Cluster(Conditions(seed, size, 1_000 * MBIT, disks=disks)) as cluster:
        target = cluster.world.nodes[cluster.followers[0]]
        target.sync_us = (50 * MS, 50 * MS)
        cluster.world.run(cluster.conditions.disk_delay_us)  # Its earlier syncs end.
        next_term = target.raft.term + 1
        cluster.transfer_leadership()
        assert (cluster.leader, target.raft.term) == (target.name, next_term)


@pytest.mark.nightly
@pytest.mark.parametrize("seed", seeds(1, nightly=12))
@pytest.mark.parametrize("workload", workloads.WORKLOADS)
def test_work_gets_done_in_random_conditions(workload: Workload, seed: int) -> None:
    workload(Conditions.generate(seed))
