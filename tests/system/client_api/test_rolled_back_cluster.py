"""A client stays up while all data directories are replaced by older copies."""

import shutil
from pathlib import Path

import pytest

from dkv.client import Compacted
from dkv.recipes import Cache
from tests.support.processes.cluster import Cluster


def test_cache_reloads_and_watch_fails(cluster: Cluster, tmp_path: Path) -> None:
    with cluster.client() as kv:
        kv.put("config/kept", "1")
        cluster.stop()
        for name in cluster.names:
            shutil.copytree(cluster.data_dir(name), tmp_path / name)
        cluster.serve()
        kv.put("config/lost", "2")

        with Cache(kv, "config/") as cache, kv.watch(prefix="config/") as watch:
            assert cache == {"kept": b"1", "lost": b"2"}
            cluster.stop()
            for name in cluster.names:
                shutil.rmtree(cluster.data_dir(name))
                shutil.copytree(tmp_path / name, cluster.data_dir(name))
            cluster.serve()

            assert cache.sync(cluster.wait_timeout_s)
            assert (dict(cache), cache.stale) == ({"kept": b"1"}, False)

            # The watch polls only now, when the cluster has passed its revision again.
            for number in range(3):
                kv.put("config/new", str(number))
            with pytest.raises(Compacted, match="rolled back"):
                watch.next()
