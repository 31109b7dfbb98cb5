"""Watches on a real etcd port: with the JSON gateway, and during leader loss."""

import json
from base64 import b64encode
from pathlib import Path

import pytest

from dkv_services.etcd.errors import UNAVAILABLE, EtcdError
from tests.support.etcd.clients import GrpcClient, JsonClient
from tests.support.etcd.proxies import also_through_proxies
from tests.support.processes.cluster import Cluster


@also_through_proxies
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


@pytest.mark.nightly
def test_watch_reports_remote_writes_and_fails_without_leader(tmp_path: Path) -> None:
    """`hasleader` is the gRPC metadata that etcd's `WithRequireLeader` sets."""
    with (
        Cluster(tmp_path, 2, secure=False, etcd="http") as cluster,
        cluster.serve().etcd.grpc("n1", hasleader="true") as n1,
        cluster.etcd.grpc("n2") as n2,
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
