"""Delete many keys on each protocol, and measure how long another client's puts wait meanwhile.

python -m benchmarks.scenarios.large_delete [--keys 1000000]
"""

import argparse
import json
import time
from base64 import b64encode
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection

from benchmarks.harness import cleanup
from dkv._protocol.ranges import end_of_prefix
from dkv.client import Client
from tests.support.processes.cluster import Cluster

_PREFIX = b"events/"
_BLOCK_KEYS = 2_000
_TIMEOUT_S = 600


def _fill(client: Client, key_count: int) -> None:
    """Create the keys by copying one block, which is faster than putting each."""
    block_count, remainder = divmod(key_count, _BLOCK_KEYS)
    with client.pipeline() as pipeline:
        for number in range(_BLOCK_KEYS):
            pipeline.put(b"block/%030d" % number, b"v")
        for number in range(remainder):
            pipeline.put(_PREFIX + b"rest/%030d" % number, b"v")
    for block in range(block_count):
        client.copy(b"block/", _PREFIX + b"%04d/" % block, timeout=_TIMEOUT_S)


def _delete_natively(cluster: Cluster) -> int:
    with cluster.client() as client:
        return client.delete_prefix(_PREFIX, timeout=_TIMEOUT_S)


def _delete_on_etcd_port(cluster: Cluster) -> int:
    request = {
        "key": b64encode(_PREFIX).decode(),
        "range_end": b64encode(end_of_prefix(_PREFIX)).decode(),
    }
    with closing(HTTPConnection(cluster.etcd.address(), timeout=_TIMEOUT_S)) as connection:
        connection.request("POST", "/v3/kv/deleterange", json.dumps(request))
        response = json.load(connection.getresponse())
    assert "deleted" in response, response
    return int(response["deleted"])


def _measure(protocol: str, delete: Callable[[Cluster], int], key_count: int) -> None:
    with ExitStack() as stack:
        directory = cleanup.create_scratch_directory(stack)
        cluster = stack.enter_context(
            Cluster(directory, etcd="http", options=["--etcd-open", "--quota=0"])
        )
        client = stack.enter_context(cluster.serve().client())
        _fill(client, key_count)
        start_s = time.perf_counter()
        deletion = stack.enter_context(ThreadPoolExecutor(1)).submit(delete, cluster)
        longest_s = 0.0
        while not deletion.done():
            put_start_s = time.perf_counter()
            client.put(b"other", b"v", timeout=_TIMEOUT_S)
            longest_s = max(longest_s, time.perf_counter() - put_start_s)
        duration_s = time.perf_counter() - start_s
        assert deletion.result() == key_count
    print(f"{protocol}, deleting {key_count:,} keys: {duration_s:.1f} s")
    print(f"{protocol}, longest put meanwhile: {longest_s:.3f} s (goal: 1 s)")


def main() -> None:
    formatter = argparse.RawTextHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("--keys", type=int, default=1_000_000)
    key_count = parser.parse_args().keys
    _measure("native protocol", _delete_natively, key_count)
    _measure("etcd port", _delete_on_etcd_port, key_count)


if __name__ == "__main__":
    cleanup.run(main)
