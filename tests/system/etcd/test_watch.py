"""Watches on a real etcd port: with etcdctl, with the JSON gateway, and during leader loss.

A node's etcd port is the child process that serves etcd's API.
"""

import json
import shutil
import subprocess
from base64 import b64encode
from pathlib import Path

import pytest

from dkv.etcd.errors import UNAVAILABLE, EtcdError
from tests.support.etcd.clients import GrpcClient, JsonClient
from tests.support.etcd.cluster import EtcdCluster


@pytest.mark.skipif(not shutil.which("etcdctl"), reason="install etcdctl")
def test_etcdctl_watch_reports_past_and_new_events(
    shared_node: EtcdCluster, etcd: GrpcClient, prefix: bytes
) -> None:
    key = prefix + b"k"
    revision = etcd("KV.Put", key=key, value=b"old")["header"]["revision"]
    command = [
        "etcdctl",
        f"--endpoints={shared_node.address()}",
        "watch",
        prefix.decode(),
        "--prefix",
    ]
    with subprocess.Popen(
        [*command, "--prev-kv", f"--rev={revision}"], stdout=subprocess.PIPE
    ) as ctl:
        try:
            assert ctl.stdout is not None
            assert [ctl.stdout.readline().strip() for _ in range(3)] == [b"PUT", key, b"old"]
            etcd("KV.DeleteRange", key=key)
            lines = [ctl.stdout.readline().strip() for _ in range(5)]
            assert lines == [b"DELETE", key, b"old", key, b""]
        finally:
            ctl.kill()


def test_json_gateway_sends_one_message_per_line(
    gateway: JsonClient, etcd: GrpcClient, prefix: bytes
) -> None:
    key = b64encode(prefix).decode()
    lines = gateway.open("/v3/watch", {"create_request": {"key": key, "filters": ["NOPUT"]}})
    assert json.loads(lines.readline())["result"]["created"] is True
    etcd("KV.Put", key=prefix, value=b"v")
    revision = str(etcd("KV.DeleteRange", key=prefix)["header"]["revision"])
    result = json.loads(lines.readline())["result"]
    assert result["events"] == [{"type": "DELETE", "kv": {"key": key, "mod_revision": revision}}]
    assert result["header"]["revision"] == revision


def test_watch_reports_remote_writes_and_fails_without_leader(tmp_path: Path) -> None:
    """`hasleader` is the gRPC metadata that etcd's `WithRequireLeader` sets."""
    with (
        EtcdCluster(tmp_path, 2) as cluster,
        cluster.serve().grpc("n1", hasleader="true") as n1,
        cluster.grpc("n2") as n2,
        n1.stream("Watch.Watch", create_request={"key": b"k"}) as stream,
    ):
        assert next(stream)["created"]
        n2("KV.Put", key=b"k", value=b"v")
        assert next(stream)["events"][0]["kv"]["value"] == b"v"
        revision = n2("KV.Put", key=b"other")["header"]["revision"]
        n1("KV.Range", key=b"other")  # A linearizable read makes n1 catch up.
        stream.send(progress_request={})
        assert next(stream)["header"]["revision"] == revision
        cluster.kill("n2")
        with pytest.raises(EtcdError) as raised:
            next(stream)
        assert (raised.value.code, raised.value.message) == (UNAVAILABLE, "etcdserver: no leader")
