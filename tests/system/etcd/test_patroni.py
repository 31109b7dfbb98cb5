"""PostgreSQL under Patroni fails over on dkv as it does on etcd.

The dkv and etcd deployments fail over at the same time, so that machine load affects both equally.

`--etcd-open` allows etcd clients without credentials.

The test runs five times on the same deployments. Two of the runs also kill the leader of the store
(dkv or etcd).
"""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from typing import NamedTuple

import pytest

from tests.support.etcd.cluster import EtcdCluster
from tests.support.external_commands import eventually
from tests.support.waiting import wait_until
from tests.system.etcd.patroni import NAMES, Etcd, Patroni

pytestmark = pytest.mark.etcd_long

RUNS_WITH_STORE_FAILOVER = (2, 4)
ROWS_PER_RUN = 1_000
WAIT_TIMEOUT_S = 90
POLL_INTERVAL_S = 0.1


class Deployment(NamedTuple):
    store: EtcdCluster | Etcd
    servers: Patroni


@pytest.fixture(scope="module")
def deployments(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Deployment]]:
    """One Patroni cluster on dkv, and one on etcd."""
    mktemp = tmp_path_factory.mktemp
    with ExitStack() as stack:
        dkv = stack.enter_context(EtcdCluster(mktemp("dkv"), secure=True, options=["--etcd-open"]))
        dkv.wait_timeout_s = WAIT_TIMEOUT_S
        deployments = []
        for store in (dkv, stack.enter_context(closing(Etcd(mktemp("etcd"))))):
            servers = Patroni(mktemp("patroni"), [store.address(n) for n in store.names])
            deployments.append(Deployment(store, stack.enter_context(closing(servers))))
        with ThreadPoolExecutor() as pool:
            list(pool.map(_start, deployments))
        yield deployments


def _start(deployment: Deployment) -> None:
    deployment.store.serve()
    for name in NAMES:
        deployment.servers.start(name)
    [primary] = eventually(deployment.servers.primaries, "a primary is elected")
    deployment.servers.sql(primary, "create table t (n int)")


def _wait_for_rows(servers: Patroni, rows: int) -> None:
    def counts() -> set[str]:
        return {servers.sql(name, "select count(*) from t") for name in NAMES}

    eventually(lambda: counts() == {str(rows)}, f"all servers have {rows} rows")


def _wait_for_renewal(servers: Patroni) -> None:
    """Wait until the primary renews its lease, since the remaining TTL sets the failover time."""
    ttls = [servers.remaining_lease_s()]

    def has_renewed() -> bool:
        ttls.append(servers.remaining_lease_s())
        return ttls[-1] > ttls[-2]

    wait_until(
        has_renewed, "the lease is renewed", timeout_s=WAIT_TIMEOUT_S, interval_s=POLL_INTERVAL_S
    )


def _fail_over(deployment: Deployment, kill_store_leader: bool) -> float:
    """Kill the primary, and bring it back as a replica. Returns the seconds without a primary."""
    store, servers = deployment
    [old_primary] = servers.primaries()
    leader = store.leader()
    servers.sql(old_primary, f"insert into t select generate_series(1, {ROWS_PER_RUN})")
    rows = int(servers.sql(old_primary, "select count(*) from t"))
    _wait_for_rows(servers, rows)  # replication is asynchronous
    _wait_for_renewal(servers)
    start = time.monotonic()
    servers.kill(old_primary)
    if kill_store_leader:
        store.kill(leader)
    wait_until(
        servers.primaries,
        "a new primary is elected",
        timeout_s=WAIT_TIMEOUT_S,
        interval_s=POLL_INTERVAL_S,
    )
    downtime_s = time.monotonic() - start
    [new_primary] = servers.primaries()
    eventually(
        lambda: servers.sql(new_primary, "select pg_is_in_recovery()") == "f",
        "the new primary accepts writes",
    )
    servers.sql(new_primary, "insert into t values (0)")
    if kill_store_leader:
        store.serve(leader)
    servers.start(old_primary)
    _wait_for_rows(servers, rows + 1)
    assert servers.primaries() == [new_primary]
    return downtime_s


@pytest.mark.parametrize("run", [1, 2, 3, 4, 5])
def test_failover_loses_no_row_and_is_as_fast_as_on_etcd(
    deployments: list[Deployment], run: int
) -> None:
    kill_store_leader = run in RUNS_WITH_STORE_FAILOVER
    with ThreadPoolExecutor() as pool:
        on_dkv, on_etcd = pool.map(_fail_over, deployments, [kill_store_leader] * 2)
    print(f"\n  a new primary after {on_dkv:.1f} s on dkv, and {on_etcd:.1f} s on etcd")
    assert on_dkv <= 1.1 * on_etcd
