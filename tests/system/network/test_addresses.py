"""Unreadable addresses: refused where they are typed, tolerated where a cluster has stored them.

Earlier versions accepted `$HOST:2380`, so a cluster may hold such an address although new ones are
refused.
"""

import subprocess
import sys
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from dkv.client import Client
from dkv.messages.entries import CONFIGURATION_KINDS, EntryKind, create_entry
from dkv.raft.configuration import Configuration, MemberRecord, apply_entry, pack_change
from dkv_actors.storage.local_settings import LocalSettings
from dkv_actors.storage.log_db import SqliteLogStore
from dkv_cli.ctl.main import cli
from dkv_cli.node.main import dkv
from tests.support.processes.cluster import Cluster

UNREADABLE = "$HOST:2380"


def dkvctl(*words: str) -> "subprocess.CompletedProcess[str]":
    line = [sys.executable, "-m", "dkv_cli.ctl.main", "--insecure", *words]
    return subprocess.run(line, capture_output=True, text=True, timeout=60, check=False)


@pytest.fixture
def single(tmp_path: Path) -> Cluster:
    """A node without security that is not started."""
    (tmp_path / "cluster").mkdir()
    return Cluster(tmp_path / "cluster", size=1, secure=False)


def add_member(log_store: SqliteLogStore, newcomer: MemberRecord) -> None:
    """Write a member into a log, as if an earlier version had committed it."""
    entries = list(log_store.entries(1, 1_000))
    config = Configuration(())
    for entry in entries:
        if entry.kind in CONFIGURATION_KINDS:
            config = apply_entry(entry, config)
    last = entries[-1]
    payload = pack_change((*config.records, newcomer), config.removed)
    log_store.replace(
        0,
        [
            create_entry(
                last.checksum,
                index=last.index + 1,
                term=last.term,
                kind=EntryKind.CONFIG_CHANGE,
                cluster_time_ms=last.cluster_time_ms,
                wall_ms=last.wall_ms,
                payload=payload,
            )
        ],
    )


# -- typed addresses -------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("program", "words"),
    [
        (dkv, ["--listen-peer-address", UNREADABLE]),
        (dkv, ["--initial-cluster", f"n1={UNREADABLE}"]),
        (dkv, ["--advertise-nodes", f"n1={UNREADABLE}"]),
        (dkv, ["--join", UNREADABLE]),
        (dkv, ["--metrics-address", UNREADABLE]),
        (cli, ["--endpoint", UNREADABLE, "get", "k"]),
        (cli, ["member", "add", "n2", UNREADABLE]),
        (cli, ["member", "update", "n2", "--client-address", UNREADABLE]),
        (cli, ["member", "replace", "n2", "n3", "--peer-address", UNREADABLE]),
        (cli, ["dashboard", "--listen", UNREADABLE]),
    ],
)
def test_an_unreadable_address_is_refused_and_the_character_named(
    program: click.Command, words: list[str]
) -> None:
    done = CliRunner().invoke(program, ["--insecure", *words])
    said = str(done.exception) + done.output
    assert "'$' (character 1) cannot be in an address: a variable" in said


def test_a_variable_is_read_as_strictly_as_an_option() -> None:
    variables = {"DKV_INSECURE": "1", "DKV_JOIN": "10.0.0.1:3000,$HOST:3000"}
    done = CliRunner().invoke(dkv, env=variables)
    assert "--join '$HOST:3000': '$' (character 1)" in str(done.exception)


# -- stored addresses ------------------------------------------------------------------------------
def test_a_member_with_unreadable_addresses_disturbs_neither_node_nor_client(
    single: Cluster,
) -> None:
    with single as cluster:
        cluster.start()
        cluster.wait_serving()
        assert cluster.stop() == {"n1": 0}
        log_store = SqliteLogStore(cluster.data_dir("n1") / "log.db")
        add_member(
            log_store,
            MemberRecord(
                "n2", is_voter=False, peer_address=UNREADABLE, client_address="$HOST:3000"
            ),
        )
        log_store.close()
        cluster.start()
        with Client(
            cluster.endpoints(), insecure=True, timeout=20
        ) as kv:  # the client learns of n2
            kv.put("k", "v")
            assert len(kv.members()["members"]) == 2
            assert kv.get("k")
        assert cluster.stop() == {"n1": 0}
        cluster.start()  # the node has saved the address that it read in its log
        cluster.wait_serving()
        endpoint = f"--endpoint={cluster.endpoints()[0]}"
        asked = dkvctl(endpoint, "status")
        assert "client address of n2 '$HOST:3000': '$' (character 1)" in asked.stderr
        assert "dkvctl member update n2" in asked.stderr
        mended = ["--peer-address", "127.0.0.1:1", "--client-address", "127.0.0.1:2"]
        assert dkvctl(endpoint, "member", "update", "n2", *mended).returncode == 0
        assert "$HOST" not in dkvctl(endpoint, "status").stderr


def test_local_settings_with_an_unreadable_address_do_not_prevent_a_start(
    single: Cluster,
) -> None:
    with single as cluster:
        cluster.data_dir("n1").mkdir()
        path = cluster.data_dir("n1") / "local_settings.db"
        local_settings = LocalSettings(path, warn=pytest.fail)
        local_settings.write({"members": {"n1": ["127.0.0.1", 1], "n2": ["$HOST", 2380]}})
        local_settings.close()
        cluster.start(initial_cluster=f"n1=127.0.0.1:{cluster.peer_ports['n1']}")
        cluster.wait_serving()
