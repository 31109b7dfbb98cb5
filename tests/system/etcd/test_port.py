"""gRPC and JSON on one port, as real clients see it."""

from base64 import b64encode

import pytest

from tests.system.etcd.clients import Grpc, Json


@pytest.mark.main_path
def test_grpc_and_json_share_the_port(etcd: Grpc, gateway: Json, prefix: bytes) -> None:
    revision = etcd("KV.Put", key=prefix, value=b"\xff")["header"]["revision"]
    key = b64encode(prefix).decode()
    status, reply = gateway("/v3/kv/range", {"key": key})
    assert (status, reply["count"]) == (200, "1")
    revisions = {"create_revision": str(revision), "mod_revision": str(revision)}
    assert reply["kvs"] == [{"key": key, **revisions, "version": "1", "value": "/w=="}]
