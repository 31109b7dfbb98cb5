"""Fuzzes the etcd port with mutated requests while 2,000 idle connections are open.

The port must keep serving with bounded memory, and a native client of the node must be unaffected.
"""

import asyncio
import json
import re
import resource
from collections import Counter
from contextlib import ExitStack, suppress
from random import Random

import pytest

from dkv.client import AsyncClient
from dkv_services.etcd.proto.methods import METHODS
from dkv_services.etcd.transport.json_codec import to_json
from tests.support.etcd import raw
from tests.support.etcd.raw import mutate
from tests.support.processes.cluster import Cluster
from tests.support.processes.memory import MemoryMonitor

_PUT = {"key": b"k/1", "value": b"value", "prev_kv": True}
_RANGE = {"key": b"k/", "range_end": b"k0", "limit": 3, "sort_order": 2, "sort_target": 3}
_TXN = {
    "compare": [{"key": b"k/1", "target": 2, "result": 1, "mod_revision": 1}],
    "success": [{"request_txn": {"success": [{"request_put": _PUT}]}}, {"request_range": _RANGE}],
    "failure": [{"request_delete_range": {"key": b"k/2"}}],
}
_LEADER = {"name": b"e", "key": b"e/1", "rev": 3, "lease": 2**50}
_UNARY_REQUESTS = [
    ("KV.Put", _PUT),
    ("KV.Range", _RANGE),
    ("KV.Range", {"key": b"k/1", "revision": 2, "serializable": True, "min_mod_revision": 1}),
    ("KV.Txn", _TXN),
    ("KV.DeleteRange", {"key": b"k", "range_end": b"l", "prev_kv": True}),
    ("KV.Compact", {"revision": 2, "physical": True}),
    ("Lease.LeaseGrant", {"TTL": 2, "ID": 7}),
    ("Lease.LeaseRevoke", {"ID": 7}),
    ("Lease.LeaseTimeToLive", {"ID": 7, "keys": True}),
    ("Lock.Unlock", {"key": b"l/1"}),
    ("Election.Proclaim", {"leader": _LEADER, "value": b"v"}),
    ("Election.Leader", {"name": b"e"}),
    ("Maintenance.Alarm", {"action": 2, "memberID": 1, "alarm": 1}),
    ("Auth.Authenticate", {"name": "name", "password": "password"}),
]
_LONG_LIVED_REQUESTS = [
    ("Watch.Watch", {"create_request": {"key": b"w", "start_revision": 2**40, "filters": [1]}}),
    ("Watch.Watch", {"cancel_request": {"watch_id": 1}}),
    ("Lease.LeaseKeepAlive", {"ID": 7}),
    ("Lock.Lock", {"name": b"l", "lease": 2**50}),
    ("Election.Observe", {"name": b"e"}),
]
_JSON_EDGE_CASES = [b"null", b"-1", b"1e999", b"[]", b"{}", b'""', b"true", b'"\\ud800"', b"9" * 19]
# Each connection sends this many calls with mutated bodies, then one with mutated framing too.
_CALLS_PER_CONNECTION = 8


class SeedRequest:
    """A valid request, from which mutated gRPC and JSON calls are derived."""

    def __init__(self, name: str, request: dict) -> None:
        self.header_block = raw.header_block(name)
        # Strip gRPC's 5-byte message prefix.
        self.protobuf = raw.encode_request(name, request)[5:]
        self.path = METHODS[name].json_paths[0].encode()
        json_headers = {":path": self.path.decode(), "content-type": "application/json"}
        self.json_header_block = raw.header_block(name, **json_headers)
        self.json = json.dumps(to_json(METHODS[name].request(**request))).encode()

    def mutated_http2_call(self, stream: int, random: Random) -> bytes:
        if random.random() < 0.2:
            return raw.call(stream, self.json_header_block, mutate(self.json, random))
        body = mutate(self.protobuf, random)
        return raw.call(stream, self.header_block, len(body).to_bytes(5) + body)

    def mutated_http1_call(self, random: Random) -> bytes:
        body = mutate(self.json, random)
        if random.random() < 0.5:  # a changed byte seldom leaves valid JSON
            colon = self.json.find(b":", random.randrange(self.json.rindex(b":"))) + 1
            body = b'%s%s,"x":%s' % (
                self.json[:colon],
                random.choice(_JSON_EDGE_CASES),
                self.json[colon:],
            )
        head = b"POST %s HTTP/1.1\r\nHost: h\r\nGrpc-Timeout: 20S\r\n" % self.path
        if random.random() < 0.2:
            chunks = b"%x\r\n%s\r\n0\r\n\r\n" % (len(body), body)
            return head + b"Transfer-Encoding: chunked\r\n\r\n" + chunks
        return head + b"Content-Length: %d\r\n\r\n%s" % (len(body), body)


UNARY_SEEDS = [SeedRequest(*seed) for seed in _UNARY_REQUESTS]
ALL_SEEDS = UNARY_SEEDS + [SeedRequest(*seed) for seed in _LONG_LIVED_REQUESTS]


async def fuzz_http2(reader: asyncio.StreamReader, send, random: Random, counts: Counter) -> None:
    calls = [
        random.choice(UNARY_SEEDS).mutated_http2_call(2 * i + 1, random)
        for i in range(_CALLS_PER_CONNECTION)
    ]
    send(raw.PREFACE + raw.OPEN_CONNECTION_WINDOW + b"".join(calls))
    pending_calls = _CALLS_PER_CONNECTION
    while pending_calls:
        head = await reader.readexactly(9)
        payload = await reader.readexactly(int.from_bytes(head[:3]))
        frame_type, flags = head[3:5]
        if frame_type in (raw.HEADERS, raw.DATA) and flags & raw.END_STREAM:
            pending_calls -= 1
        elif frame_type == raw.DATA and not payload.startswith(b"{"):
            counts["gRPC replies"] += 1
    stream = 2 * _CALLS_PER_CONNECTION + 1
    last = random.choice(ALL_SEEDS).mutated_http2_call(stream, random)
    if random.random() < 0.5:
        payload = random.randbytes(random.choice((0, 4, 5, 6, 8, 20)))
        kind = random.randrange(20)
        flags = random.randrange(64)
        send(last + raw.frame(kind, flags, random.choice((0, 1, stream, stream + 2)), payload))
    else:
        send(mutate(last, random))
    counts["HTTP/2"] += _CALLS_PER_CONNECTION + 1


async def fuzz_http1(reader: asyncio.StreamReader, send, random: Random, counts: Counter) -> None:
    send(
        b"".join(
            random.choice(UNARY_SEEDS).mutated_http1_call(random)
            for _ in range(_CALLS_PER_CONNECTION)
        )
    )
    for _ in range(_CALLS_PER_CONNECTION):
        head = await reader.readuntil(b"\r\n\r\n")
        body = await reader.readexactly(int(head.partition(b"Content-Length: ")[2].split()[0]))
        assert b"internal error" not in body, body
        assert body.startswith(b"{"), body
        counts["JSON replies"] += head.startswith(b"HTTP/1.1 200")
    last = random.choice(ALL_SEEDS).mutated_http1_call(random)
    send(last if random.random() < 0.2 else mutate(last, random))
    counts["HTTP/1"] += _CALLS_PER_CONNECTION + 1


async def send_garbage(
    _reader: asyncio.StreamReader, send, random: Random, counts: Counter
) -> None:
    opening = random.choice(
        (b"", b"\x16\3\1\2\0\1", b"PRI", b"SSH-2.0-", mutate(raw.PREFACE, random))
    )
    send(opening + random.randbytes(random.choice((1, 20, 2_000))))
    counts["garbage"] += 1


async def attack(cluster: Cluster, seed: int, count: int, counts: Counter) -> None:
    random = Random(seed)
    while counts["HTTP/1"] + counts["HTTP/2"] + counts["garbage"] < count:
        reader, writer = await asyncio.open_connection("127.0.0.1", cluster.nodes["n1"].etcd_port)
        try:
            async with asyncio.timeout(3 * cluster.wait_timeout_s):
                await random.choice((fuzz_http1, fuzz_http2, send_garbage))(
                    reader, writer.write, random, counts
                )
                with suppress(OSError):  # the port has closed the connection first
                    writer.write_eof()
                    await reader.read()
        finally:
            writer.transport.abort()


async def run_native_client(kv: AsyncClient) -> None:
    while True:
        await kv.put(b"own", b"value")
        await kv.get(b"own")
        await asyncio.sleep(0.02)


@pytest.mark.parametrize("count", [5_000, pytest.param(200_000, marks=pytest.mark.nightly)])
def test_port_survives_fuzzing_and_idle_connections(fresh_node: Cluster, count: int) -> None:
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 < hard_limit < 4_096:
        pytest.skip("allow 4,096 open files (ulimit -n)")
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    etcd_pid = fresh_node.etcd.pid()
    counts = Counter()
    memory = MemoryMonitor(etcd_pid)

    async def run() -> None:
        async with fresh_node.async_client() as kv, asyncio.TaskGroup() as group:
            client_task = group.create_task(run_native_client(kv))
            await asyncio.gather(*(attack(fresh_node, seed, count, counts) for seed in range(16)))
            client_task.cancel()

    with ExitStack() as stack:
        openings = 500 * [b"", b"POST /v3/kv/put HTTP/1.1\r\nHost", raw.PREFACE[:9], raw.PREFACE]
        idle = [
            stack.enter_context(raw.connect(fresh_node.etcd.address(), opening))
            for opening in openings
        ]
        asyncio.run(run())
        assert not any(map(raw.is_closed, idle))
        with fresh_node.etcd.grpc() as etcd:
            etcd("KV.Put", key=b"after", value=b"all")
    print(f"\n{dict(counts)}; the port grew by {memory.peak_growth_mib} MiB")
    # Enough mutated requests must have been valid to reach the handlers.
    assert min(counts["gRPC replies"], counts["JSON replies"]) > count // 50
    assert fresh_node.etcd.pid() == etcd_pid
    assert memory.peak_growth_mib < 100
    assert not re.findall(".*(?:Traceback|unexpected|internal error).*", fresh_node.read_log("n1"))
