"""The Kubernetes API server's updates and paged lists, for systems that serve etcd's API."""

import os
import random
import time
from collections import defaultdict

import grpc

from benchmarks.harness.closed_loop import RunFailedError
from benchmarks.harness.workloads import (
    KEY_COUNT,
    LIST_PAGE_KEYS,
    RunResult,
    Workload,
    summarize_run,
)
from benchmarks.systems import http2
from dkv._protocol.ranges import end_of_prefix
from dkv_services.etcd.proto import etcd_pb2 as pb

_PODS = b"/registry/pods/default/"
_LARGEST_OBJECT = os.urandom(4_096)
_TIMEOUT_S = 20


def _random_object() -> bytes:
    return _LARGEST_OBJECT[: random.randrange(2_048, 4_096)]


class PreloadProtocol(http2.GrpcProtocol):
    """Writes the keys that `run_lists` reads."""

    def __init__(self) -> None:
        super().__init__(Workload("put", 64))

    def encode_body(self, stream: int, number: int) -> bytes:
        put = pb.PutRequest(key=_PODS + b"pod-%05d" % number, value=_random_object())
        return http2.add_prefix(put.SerializeToString())


class UpdateProtocol(http2.GrpcProtocol):
    """Sends "if the key is at this revision, put it, else get it". Each caller has its own key."""

    def __init__(self, workload: Workload) -> None:
        super().__init__(workload)
        self._revision_by_idle_key: dict[bytes, int] = {}
        self._key_by_stream: dict[int, bytes] = {}
        self._responses = defaultdict[int, bytes](bytes)

    def encode_body(self, stream: int, number: int) -> bytes:
        if not self._revision_by_idle_key:
            self._revision_by_idle_key[b"/registry/nodes/%016x" % random.getrandbits(64)] = 0
        key, revision = self._revision_by_idle_key.popitem()
        self._key_by_stream[stream] = key
        txn = pb.TxnRequest()
        txn.compare.add(key=key, target=pb.Compare.MOD, mod_revision=revision)
        txn.success.add(request_put=pb.PutRequest(key=key, value=_random_object()))
        txn.failure.add(request_range=pb.RangeRequest(key=key))
        return http2.add_prefix(txn.SerializeToString())

    def add_data(self, stream: int, data: bytes) -> None:
        self._responses[stream] += data

    def finish_call(self, stream: int) -> bool:
        message = self._responses.pop(stream, b"")[http2.GRPC_PREFIX_BYTES :]
        response = pb.TxnResponse.FromString(message)
        self._revision_by_idle_key[self._key_by_stream.pop(stream)] = response.header.revision
        return response.succeeded


def run_lists(port: int, seconds: float) -> RunResult:
    """List all preloaded keys repeatedly, and at least once.

    Raises:
        RunFailedError: A request failed, or a list was incomplete.
    """
    latencies_s: list[float] = []
    with grpc.insecure_channel(f"127.0.0.1:{port}", [("grpc.enable_http_proxy", 0)]) as channel:
        while sum(latencies_s) < seconds:
            start_s = time.perf_counter()
            try:
                _list_in_pages(channel)
            except grpc.RpcError as error:
                raise RunFailedError(f"a list failed: {error}") from error
            latencies_s.append(time.perf_counter() - start_s)
    return summarize_run("python", latencies_s, sum(latencies_s), 0, len(latencies_s))


def _list_in_pages(channel: grpc.Channel) -> None:
    read = channel.unary_unary(
        http2.RANGE, pb.RangeRequest.SerializeToString, pb.RangeResponse.FromString
    )
    request = pb.RangeRequest(key=_PODS, range_end=end_of_prefix(_PODS), limit=LIST_PAGE_KEYS)
    for remaining in range(KEY_COUNT, 0, -LIST_PAGE_KEYS):
        page = read(request, timeout=_TIMEOUT_S)
        if page.count != remaining or len(page.kvs) != LIST_PAGE_KEYS:
            raise RunFailedError("a list is incomplete")
        request.key = page.kvs[-1].key + b"\0"
        request.revision = request.revision or page.header.revision
