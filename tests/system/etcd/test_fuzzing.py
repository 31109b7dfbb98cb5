"""Mutated requests and 2,000 idle connections: the port serves on in bounded memory, and a client
of the node notices nothing."""

import asyncio
import json
import re
import resource
import time
from collections import Counter
from contextlib import ExitStack, suppress
from random import Random

import pytest

from dkv.client import AsyncClient
from dkv.etcd.proto.methods import METHODS
from dkv.etcd.transport.json_codec import to_json
from tests.support.etcd import raw
from tests.support.etcd.cluster import EtcdCluster

_PUT = {"key": b"k/1", "value": b"value", "prev_kv": True}
_RANGE = {"key": b"k/", "range_end": b"k0", "limit": 3, "sort_order": 2, "sort_target": 3}
_TXN = {
    "compare": [{"key": b"k/1", "target": 2, "result": 1, "mod_revision": 1}],
    "success": [{"request_txn": {"success": [{"request_put": _PUT}]}}, {"request_range": _RANGE}],
    "failure": [{"request_delete_range": {"key": b"k/2"}}],
}
_LEADER = {"name": b"e", "key": b"e/1", "rev": 3, "lease": 2**50}
_ANSWERED = [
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
_LASTING = [
    ("Watch.Watch", {"create_request": {"key": b"w", "start_revision": 2**40, "filters": [1]}}),
    ("Watch.Watch", {"cancel_request": {"watch_id": 1}}),
    ("Lease.LeaseKeepAlive", {"ID": 7}),
    ("Lock.Lock", {"name": b"l", "lease": 2**50}),
    ("Election.Observe", {"name": b"e"}),
]
_ODD_JSON = [b"null", b"-1", b"1e999", b"[]", b"{}", b'""', b"true", b'"\\ud800"', b"9" * 19]
_CALLS = 8  # of a connection, before the one whose framing is mutated too


class Seed:
    """A valid request in both protocols."""

    def __init__(self, name: str, request: dict) -> None:
        self.block = raw.header_block(name)
        self.protobuf = raw.encode_request(name, request)[5:]
        self.path = METHODS[name].json_paths[0].encode()
        self.json = json.dumps(to_json(METHODS[name].request(**request))).encode()

    def http2(self, stream: int, random: Random) -> bytes:
        body = mutated(self.protobuf, random)
        return raw.call(stream, self.block, len(body).to_bytes(5) + body)

    def http1(self, random: Random) -> bytes:
        body = mutated(self.json, random)
        if random.random() < 0.5:  # a changed byte seldom leaves valid JSON
            colon = self.json.find(b":", random.randrange(self.json.rindex(b":"))) + 1
            body = b'%s%s,"x":%s' % (self.json[:colon], random.choice(_ODD_JSON), self.json[colon:])
        head = b"POST %s HTTP/1.1\r\nHost: h\r\nGrpc-Timeout: 20S\r\n" % self.path
        if random.random() < 0.2:
            chunks = b"%x\r\n%s\r\n0\r\n\r\n" % (len(body), body)
            return head + b"Transfer-Encoding: chunked\r\n\r\n" + chunks
        return head + b"Content-Length: %d\r\n\r\n%s" % (len(body), body)


ANSWERED = [Seed(*seed) for seed in _ANSWERED]
ALL = ANSWERED + [Seed(*seed) for seed in _LASTING]


def mutated(valid: bytes, random: Random) -> bytes:
    changed = bytearray(valid)
    for _ in range(random.choice((1, 1, 1, 2, 5))):
        at = random.randrange(len(changed))
        length = random.randint(1, 9)
        match random.randrange(6):
            case 0 | 1:
                changed[at] ^= 1 << random.randrange(8)
            case 2:
                changed[at : at + 1] = b"\xff" * length + b"\1"
            case 3:
                changed[at:at] = random.randbytes(length)
            case 4:
                changed[at:at] = changed[at : at + length] * random.choice((1, 2, 50))
            case _:
                changed[at : at + length] = b"\0"
    return bytes(changed)


async def http2(reader: asyncio.StreamReader, send, random: Random, seen: Counter) -> None:
    calls = [random.choice(ANSWERED).http2(2 * i + 1, random) for i in range(_CALLS)]
    send(raw.PREFACE + raw.frame(raw.WINDOW, payload=(2**30).to_bytes(4)) + b"".join(calls))
    waiting = _CALLS
    while waiting:
        head = await reader.readexactly(9)
        await reader.readexactly(int.from_bytes(head[:3]))
        waiting -= head[3] == raw.HEADERS and head[4] & raw.END_STREAM
        seen["gRPC replies"] += head[3] == raw.DATA
    stream = 2 * _CALLS + 1
    last = random.choice(ALL).http2(stream, random)
    if random.random() < 0.5:
        payload = random.randbytes(random.choice((0, 4, 5, 6, 8, 20)))
        kind = random.randrange(20)
        flags = random.randrange(64)
        send(last + raw.frame(kind, flags, random.choice((0, 1, stream, stream + 2)), payload))
    else:
        send(mutated(last, random))
    seen["HTTP/2"] += _CALLS + 1


async def http1(reader: asyncio.StreamReader, send, random: Random, seen: Counter) -> None:
    send(b"".join(random.choice(ANSWERED).http1(random) for _ in range(_CALLS)))
    for _ in range(_CALLS):
        head = await reader.readuntil(b"\r\n\r\n")
        body = await reader.readexactly(int(head.partition(b"Content-Length: ")[2].split()[0]))
        assert b"internal error" not in body, body
        assert body.startswith(b"{"), body
        seen["JSON replies"] += head.startswith(b"HTTP/1.1 200")
    last = random.choice(ALL).http1(random)
    send(last if random.random() < 0.2 else mutated(last, random))
    seen["HTTP/1"] += _CALLS + 1


async def neither(_reader: asyncio.StreamReader, send, random: Random, seen: Counter) -> None:
    first = random.choice(
        (b"", b"\x16\3\1\2\0\1", b"PRI", b"SSH-2.0-", mutated(raw.PREFACE, random))
    )
    send(first + random.randbytes(random.choice((1, 20, 2_000))))
    seen["neither"] += 1


async def attack(cluster: EtcdCluster, seed: int, count: int, seen: Counter) -> None:
    random = Random(seed)
    while seen["HTTP/1"] + seen["HTTP/2"] + seen["neither"] < count:
        reader, writer = await asyncio.open_connection("127.0.0.1", cluster.etcd_ports["n1"])
        try:
            async with asyncio.timeout(3 * cluster.wait_timeout_s):
                await random.choice((http1, http2, neither))(reader, writer.write, random, seen)
                with suppress(OSError):  # the port has closed the connection first
                    writer.write_eof()
                    await reader.read()
        finally:
            writer.transport.abort()


async def work(kv: AsyncClient, waits_s: list[float]) -> None:
    while True:
        began_s = time.monotonic()
        await kv.put(b"own", b"value")
        await kv.get(b"own")
        waits_s.append(time.monotonic() - began_s)
        await asyncio.sleep(0.02)


@pytest.mark.parametrize("count", [5_000, pytest.param(1_000_000, marks=pytest.mark.etcd_long)])
def test_junk_and_idle_connections(own: EtcdCluster, count: int) -> None:
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 < most < 4_096:
        pytest.skip("allow 4,096 open files (ulimit -n)")
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    child = own.etcd_pid()
    seen = Counter()
    waits_s = []
    memory = raw.MemoryMonitor(child)

    async def run() -> None:
        async with own.async_client() as kv, asyncio.TaskGroup() as group:
            working = group.create_task(work(kv, waits_s))
            await asyncio.gather(*(attack(own, seed, count, seen) for seed in range(16)))
            working.cancel()

    with ExitStack() as stack:
        firsts = 500 * [b"", b"POST /v3/kv/put HTTP/1.1\r\nHost", raw.PREFACE[:9], raw.PREFACE]
        idle = [stack.enter_context(raw.connect(own.address(), first)) for first in firsts]
        asyncio.run(run())
        assert not any(map(raw.is_closed, idle))
        with own.grpc() as etcd:
            etcd("KV.Put", key=b"after", value=b"all")
    print(f"\n{dict(seen)}; the port grew by {memory.growth_mib} MiB")
    print(f"{len(waits_s):,} puts and gets of dkv's client, the slowest in {max(waits_s):.2f} s")
    assert min(seen["gRPC replies"], seen["JSON replies"]) > count // 50  # handlers were reached
    assert own.etcd_pid() == child
    assert memory.growth_mib < 100
    assert not re.findall(".*(?:Traceback|unexpected|a bug).*", own.read_log("n1"))
