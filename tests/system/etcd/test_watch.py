"""Watches through the real port: etcdctl, the JSON gateway, and a node that loses its leader."""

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
def test_etcdctl_watches_from_the_past_and_goes_on(
    one: EtcdCluster, etcd: GrpcClient, prefix: bytes
) -> None:
    key = prefix + b"k"
    first = etcd("KV.Put", key=key, value=b"old")["header"]["revision"]
    command = ["etcdctl", f"--endpoints={one.address()}", "watch", prefix.decode(), "--prefix"]
    with subprocess.Popen([*command, "--prev-kv", f"--rev={first}"], stdout=subprocess.PIPE) as ctl:
        try:
            assert ctl.stdout is not None
            assert [ctl.stdout.readline().strip() for _ in range(3)] == [b"PUT", key, b"old"]
            etcd("KV.DeleteRange", key=key)
            lines = [ctl.stdout.readline().strip() for _ in range(5)]
            assert lines == [b"DELETE", key, b"old", key, b""]
        finally:
            ctl.kill()


def test_the_json_gateway_tells_each_message_in_a_line(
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


def test_a_stream_hears_of_other_nodes_writes_and_ends_without_a_leader(tmp_path: Path) -> None:
    with (
        EtcdCluster(tmp_path, 2) as cluster,
        cluster.serve().grpc("n1", hasleader="true") as here,
        cluster.grpc("n2") as there,
        here.stream("Watch.Watch", create_request={"key": b"k"}) as stream,
    ):
        assert next(stream)["created"]
        there("KV.Put", key=b"k", value=b"v")
        assert next(stream)["events"][0]["kv"]["value"] == b"v"
        revision = there("KV.Put", key=b"other")["header"]["revision"]
        here("KV.Range", key=b"other")  # so this node has that revision
        stream.send(progress_request={})
        assert next(stream)["header"]["revision"] == revision
        cluster.kill("n2")
        with pytest.raises(EtcdError) as raised:
            next(stream)
        assert (raised.value.code, raised.value.message) == (UNAVAILABLE, "etcdserver: no leader")
