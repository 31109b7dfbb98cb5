"""PostgreSQL under Patroni fails over on dkv."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.support.external.external_commands import eventually
from tests.support.processes.cluster import Cluster
from tests.system.etcd.applications.patroni import NAMES, Patroni

pytestmark = pytest.mark.nightly


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("dkv"), etcd="http", options=["--etcd-open"]) as cluster:
        yield cluster.serve()


@pytest.fixture(scope="module")
def servers(store: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Patroni]:
    addresses = [store.etcd.address(name) for name in store.names]
    with closing(Patroni(tmp_path_factory.mktemp("patroni"), addresses)) as servers:
        for name in NAMES:
            servers.start(name)
        [primary] = eventually(servers.primaries, "a primary is elected")
        servers.sql(primary, "create table t (n int)")
        yield servers


def _wait_for_rows(servers: Patroni, rows: int) -> None:
    def counts() -> set[str]:
        return {servers.sql(name, "select count(*) from t") for name in NAMES}

    eventually(lambda: counts() == {str(rows)}, f"all servers have {rows} rows")


@pytest.mark.parametrize("kills_store_leader", [False, True])
def test_failover_loses_no_row(store: Cluster, servers: Patroni, kills_store_leader: bool) -> None:
    [old_primary] = servers.primaries()
    leader = store.leader()
    servers.sql(old_primary, "insert into t select generate_series(1, 1000)")
    rows = int(servers.sql(old_primary, "select count(*) from t"))
    _wait_for_rows(servers, rows)  # Replication is asynchronous.

    servers.kill(old_primary)
    if kills_store_leader:
        store.kill(leader)
    [new_primary] = eventually(servers.primaries, "a new primary is elected")
    eventually(
        lambda: servers.sql(new_primary, "select pg_is_in_recovery()") == "f",
        "the new primary accepts writes",
    )
    servers.sql(new_primary, "insert into t values (0)")

    if kills_store_leader:
        store.serve(leader)
    servers.start(old_primary)
    _wait_for_rows(servers, rows + 1)
    assert servers.primaries() == [new_primary]
