"""A Kubernetes API server that keeps running during a restore rebuilds its watch cache."""

import json
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.etcd.api_server import NAMESPACE, ApiServer
from tests.support.external.external_commands import eventually
from tests.support.processes.cluster import Cluster
from tests.support.processes.insecure_dkvctl import run_dkvctl
from tests.support.processes.restore import restore

pytestmark = pytest.mark.nightly


def cached_secrets(api: ApiServer) -> list[str]:
    """List from the API server's watch cache. The list is empty while the cache is rebuilt."""
    status, body = api.request(f"{NAMESPACE}/secrets?resourceVersion=0")
    items = json.loads(body)["items"] if status == 200 else []
    return [item["metadata"]["name"] for item in items]


def test_the_watch_cache_shows_the_restored_objects(tmp_path: Path) -> None:
    backup = tmp_path / "backup.dkv"
    # One dkv node that serves etcd's API.
    store = Cluster(tmp_path / "dkv", 1, secure=False, etcd="http")
    with store, closing(ApiServer(tmp_path, [f"http://{store.etcd.address()}"])) as api:
        store.serve()
        api.start()
        api.kubectl("create", "namespace", "t")
        api.create("secrets", "saved")
        run_dkvctl(store, "snapshot", "save", str(backup))
        api(f"{NAMESPACE}/secrets/saved", "DELETE")
        api.create("secrets", "lost")
        eventually(lambda: cached_secrets(api) == ["lost"], "the cache has the later writes")

        store.stop()
        shutil.rmtree(store.data_dir("n1"))
        result = restore(store, backup, "n1", "--insecure")
        assert result.returncode == 0, result.stderr
        store.serve()
        eventually(lambda: cached_secrets(api) == ["saved"], "the cache has the restored state")
