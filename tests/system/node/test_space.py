"""Compaction, quota and `dkvctl df` with real nodes on real files."""

import json
from pathlib import Path

import pytest

from dkv._errors import Code
from dkv.client import Client, Rejected, Unavailable
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until


def is_compaction_done(kv: Client) -> bool:
    """Whether a compaction has happened and its background deletion has finished."""
    status = kv.status().state_machine
    return status.compact_revision > 0 and not status.compacting


def test_compaction_deletes_history_keeps_keys_and_survives_a_restart(tmp_path: Path) -> None:
    with Cluster(
        tmp_path, 1, options=["--history-versions-max=0", "--history-bytes-max=0"]
    ) as cluster:
        cluster.serve()
        with cluster.client() as kv:
            for number in range(300):
                kv.put(b"tree/%d" % (number % 50), b"%d" % number)
            kv.delete_prefix(b"tree/4")
            first_page = kv.page(limit=5)
            kv.put(b"later", b"")
            assert (
                json.loads(cluster.ctl("compact --dry-run --output=json"))["compact_revision"] == 0
            )
            cluster.ctl("compact --keep 0")
            wait_until(lambda: is_compaction_done(kv), "the history is deleted")
            with pytest.raises(Rejected) as exc_info:
                kv.page(limit=5, token=first_page.token)
            assert exc_info.value.code is Code.COMPACTED
            # `space` reports the storage usage of each top-level prefix.
            rows = kv.space()
            assert [(row.prefix, row.key_count, row.history_bytes) for row in rows] == [
                (b"", 1, 0),
                (b"tree/", 39, 0),
            ]
            items_before_restart = [*kv.list()]
        assert "tree/" in cluster.ctl("df")
        cluster.kill("n1")
        cluster.start("n1")
        cluster.wait_serving()
        with cluster.client() as kv:
            assert [*kv.list()] == items_before_restart


def test_quota_rejects_puts_until_space_is_freed(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, options=["--quota=4000000"]) as cluster:
        cluster.serve()
        with cluster.client() as kv:
            quota_error = None
            for number in range(2_000):
                try:
                    kv.put(b"k%d" % number, bytes(50_000))
                except Unavailable as error:
                    quota_error = error
                    break
            assert quota_error is not None
            assert (quota_error.code, quota_error.applied) == (Code.QUOTA_EXCEEDED, "no")
            assert kv.status().state_machine.quota_reached
            assert kv.get(b"k0") is not None
            assert kv.delete_prefix(b"k") == number
            wait_until(
                lambda: not kv.status().state_machine.quota_reached, "usage is below the quota"
            )
            kv.put(b"again", b"")
