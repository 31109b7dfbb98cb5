"""Malformed addresses are tolerated in stored data.

A cluster that was created by an earlier version may have stored an address like `$HOST:2380`.
"""

import subprocess
import sys
from pathlib import Path

import pytest

from dkv.client import Client
from dkv_actors.core.messages.entries import CONFIGURATION_KINDS, EntryKind, create_entry
from dkv_actors.core.raft.configuration import Configuration, MemberRecord, apply_entry, pack_change
from dkv_actors.runtime.storage.local_settings import LocalSettings
from dkv_actors.runtime.storage.log_db import SqliteLogStore
from tests.support.processes.cluster import Cluster

MALFORMED_ADDRESS = "$HOST:2380"


def dkvctl(*args: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "dkv_cli.ctl.main", "--insecure", *args]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


@pytest.fixture
def single_node(tmp_path: Path) -> Cluster:
    """A single-node cluster with `--insecure`. The test must start it."""
    (tmp_path / "cluster").mkdir()
    return Cluster(tmp_path / "cluster", size=1, secure=False)


def add_member(log_store: SqliteLogStore, member: MemberRecord) -> None:
    """Append a membership change directly to the Raft log, bypassing validation."""
    entries = list(log_store.entries(1, 1_000))
    config = Configuration(())
    for entry in entries:
        if entry.kind in CONFIGURATION_KINDS:
            config = apply_entry(entry, config)
    last = entries[-1]
    payload = pack_change((*config.records, member), config.removed)
    # `replace` truncates the log from an index and then appends. With 0, it truncates nothing.
    log_store.replace(
        0,
        [
            create_entry(
                last.checksum,
                index=last.index + 1,
                term=last.term,
                kind=EntryKind.CONFIG_CHANGE,
                cluster_time_ms=last.cluster_time_ms,
                timestamp_ms=last.timestamp_ms,
                payload=payload,
            )
        ],
    )


@pytest.mark.nightly
def test_stored_malformed_address_breaks_neither_node_nor_client(
    single_node: Cluster,
) -> None:
    with single_node as cluster:
        cluster.start()
        cluster.wait_serving()
        assert cluster.stop() == {"n1": 0}
        log_store = SqliteLogStore(cluster.data_dir("n1") / "log.db")
        add_member(
            log_store,
            MemberRecord(
                "n2", is_voter=False, peer_address=MALFORMED_ADDRESS, client_address="$HOST:3000"
            ),
        )
        log_store.close()
        cluster.start()
        # This client is not pinned to n1, so it discovers the malformed address of n2.
        with Client(cluster.endpoints(), insecure=True, timeout=20) as kv:
            kv.put("k", "v")
            assert len(kv.members().members) == 2
            assert kv.get("k")
        assert cluster.stop() == {"n1": 0}
        # By now, the node has also copied the address into its local settings.
        cluster.start()
        cluster.wait_serving()
        endpoint = f"--endpoint={cluster.endpoints()[0]}"
        result = dkvctl(endpoint, "status")
        assert "$HOST:3000" in result.stderr
        assert "dkvctl member update n2" in result.stderr
        valid_addresses = ["--peer-address", "127.0.0.1:1", "--client-address", "127.0.0.1:2"]
        assert dkvctl(endpoint, "member", "update", "n2", *valid_addresses).returncode == 0
        assert "$HOST" not in dkvctl(endpoint, "status").stderr


def test_malformed_address_in_local_settings_does_not_prevent_startup(
    single_node: Cluster,
) -> None:
    with single_node as cluster:
        cluster.data_dir("n1").mkdir()
        path = cluster.data_dir("n1") / "local_settings.db"
        local_settings = LocalSettings(path, warn=pytest.fail)
        local_settings.write({"members": {"n1": ["127.0.0.1", 1], "n2": ["$HOST", 2380]}})
        local_settings.close()
        cluster.start(initial_cluster=f"n1=127.0.0.1:{cluster.nodes['n1'].peer_port}")
        cluster.wait_serving()
