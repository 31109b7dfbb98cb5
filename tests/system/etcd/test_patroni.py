"""PostgreSQL under Patroni fails over on dkv as it does on etcd. The five runs happen in order.

Both sides fail over at the same time, so the machine's load is the same for both.
"""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from typing import NamedTuple

import pytest

from tests.support.etcd.cluster import EtcdCluster
from tests.system.etcd.patroni import NAMES, Etcd, Patroni
from tests.system.kubernetes.namespace import eventually

pytestmark = pytest.mark.etcd_long

RUNS_THAT_KILL_THE_STORES_LEADER = (2, 4)
ROWS_PER_RUN = 1_000
WAIT_TIMEOUT_S = 90
LOOK_S = 0.1


class Side(NamedTuple):
    store: EtcdCluster | Etcd
    servers: Patroni


@pytest.fixture(scope="module")
def sides(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Side]]:
    """The side of dkv, and that of etcd."""
    new_folder = tmp_path_factory.mktemp
    with ExitStack() as stack:
        dkv = stack.enter_context(
            EtcdCluster(new_folder("dkv"), secure=True, options=["--etcd-open"])
        )
        dkv.wait_timeout_s = WAIT_TIMEOUT_S
        made = []
        for store in (dkv, stack.enter_context(closing(Etcd(new_folder("etcd"))))):
            servers = Patroni(new_folder("patroni"), [store.address(n) for n in store.names])
            made.append(Side(store, stack.enter_context(closing(servers))))
        with ThreadPoolExecutor() as pool:
            list(pool.map(_start, made))
        yield made


def _start(side: Side) -> None:
    side.store.serve()
    for name in NAMES:
        side.servers.start(name)
    [primary] = eventually(side.servers.primaries, "a primary is elected")
    side.servers.sql(primary, "create table t (n int)")


def _wait_for_rows(servers: Patroni, rows: int) -> None:
    def counts() -> set[str]:
        return {servers.sql(name, "select count(*) from t") for name in NAMES}

    eventually(lambda: counts() == {str(rows)}, f"all servers have {rows} rows")


def _wait_for_renewal(servers: Patroni) -> None:
    """A failover lasts as long as the rest of the lease, so each begins just after a renewal."""
    before = servers.lease_left_s()
    while (left := servers.lease_left_s()) <= before:
        before = left
        time.sleep(LOOK_S)


def _fail_over(side: Side, with_leader: bool) -> float:
    """Kill the primary, and bring it back as a replica. Returns the seconds without a primary."""
    store, servers = side
    [old], leader = servers.primaries(), store.leader()
    servers.sql(old, f"insert into t select generate_series(1, {ROWS_PER_RUN})")
    rows = int(servers.sql(old, "select count(*) from t"))
    _wait_for_rows(servers, rows)  # replication is asynchronous
    _wait_for_renewal(servers)
    began = time.monotonic()
    servers.kill(old)
    if with_leader:
        store.kill(leader)
    while not servers.primaries():
        assert time.monotonic() < began + WAIT_TIMEOUT_S, "no server became the primary"
        time.sleep(LOOK_S)
    took = time.monotonic() - began
    [new] = servers.primaries()
    eventually(lambda: servers.sql(new, "select pg_is_in_recovery()") == "f", "it takes writes")
    servers.sql(new, "insert into t values (0)")
    if with_leader:
        store.serve(leader)
    servers.start(old)
    _wait_for_rows(servers, rows + 1)
    assert servers.primaries() == [new]
    return took


@pytest.mark.parametrize("run", [1, 2, 3, 4, 5])
def test_a_killed_primary_loses_no_row_and_is_replaced_as_fast_as_on_etcd(
    sides: list[Side], run: int
) -> None:
    with_leader = run in RUNS_THAT_KILL_THE_STORES_LEADER
    with ThreadPoolExecutor() as pool:
        on_dkv, on_etcd = pool.map(_fail_over, sides, [with_leader] * 2)
    print(f"\n  a new primary after {on_dkv:.1f} s on dkv, and {on_etcd:.1f} s on etcd")
    assert on_dkv <= 1.1 * on_etcd
