"""Sends a fixed series of etcd API requests to a server, and records the responses as text.

The server's store must be empty. `transcript.txt` was recorded from etcd 3.5.30 with:

    python -m tests.system.etcd.transcript HOST:PORT > tests/system/etcd/transcript.txt
"""

import base64
import json
import sys
from typing import Any, NamedTuple

from dkv_services.etcd.errors import EtcdError
from tests.support.etcd.clients import GrpcClient, JsonClient, Stream
from tests.support.etcd.messages import MessageDict

# In JSON, "error" repeats "message". Debian's builds of etcd omit it.
_SERVER_SPECIFIC_FIELDS = "cluster_id", "member_id", "raft_term", "error"
_TARGETS = "VERSION", "CREATE", "MOD", "VALUE"
_RESULTS = "EQUAL", "GREATER", "LESS", "NOT_EQUAL"
_OPS = {
    "KV.Range": "request_range",
    "KV.Put": "request_put",
    "KV.DeleteRange": "request_delete_range",
    "KV.Txn": "request_txn",
}


class Request(NamedTuple):
    method: str
    fields: MessageDict


def get(key: bytes, end: bytes = b"", **options: Any) -> Request:
    return Request("KV.Range", {"key": key, "range_end": end, **options})


def put(key: bytes, value: bytes = b"", **options: Any) -> Request:
    return Request("KV.Put", {"key": key, "value": value, **options})


def delete(key: bytes, end: bytes = b"", **options: Any) -> Request:
    return Request("KV.DeleteRange", {"key": key, "range_end": end, **options})


def txn(*then: Request, compare: Any = (), otherwise: Any = ()) -> Request:
    success, failure = (
        [{_OPS[op.method]: op.fields} if op.method else {} for op in ops]
        for ops in (then, otherwise)
    )
    return Request("KV.Txn", {"compare": compare, "success": success, "failure": failure})


def condition(
    key: bytes, target: str, result: str = "EQUAL", end: bytes = b"", **operand: Any
) -> MessageDict:
    enums = {"target": _TARGETS.index(target), "result": _RESULTS.index(result)}
    return {"key": key, "range_end": end, **enums, **operand}


def call(method: str, **fields: Any) -> Request:
    return Request(method, fields)


def format_message(value: Any) -> str:
    """Format a message on one line, omitting the fields that differ between servers."""
    if not isinstance(value, dict):
        return repr(value)
    parts = [
        f"{name}={format_message(item)}"
        for name, content in value.items()
        if name not in _SERVER_SPECIFIC_FIELDS
        for item in (content if isinstance(content, list) else [content])
    ]
    return "{" + " ".join(parts) + "}"


def _normalize_json(line: str) -> str:
    def normalize(pairs: list[tuple[str, Any]]) -> MessageDict:
        versions = {"etcdserver": "x.y.z", "etcdcluster": "x.y.z"}
        return {k: versions.get(k, v) for k, v in sorted(pairs) if k not in _SERVER_SPECIFIC_FIELDS}

    return json.dumps(json.loads(line, object_pairs_hook=normalize)) if line[:1] == "{" else line


class Recorder:
    """Runs the scenarios. `lines` collects each step's title, followed by its responses."""

    def __init__(self, address: str, etcd: GrpcClient) -> None:
        self._address = address
        self._etcd = etcd
        self.lines: list[str] = []

    def add_step(self, title: str, *responses: str) -> None:
        self.lines += [title, *[f"    {response}" for response in responses]]

    def send(self, request: Request) -> MessageDict:
        return self._etcd(request.method, **request.fields)

    def record(self, title: str, request: Request) -> None:
        try:
            self.add_step(title, format_message(self.send(request)))
        except EtcdError as error:
            self.add_step(title, f"error {error.code}: {error.message}")

    def record_stream(self, title: str, stream: Stream, count: int) -> None:
        """Record the next `count` messages, sorted by watch id.

        An unexpected extra message is not lost: it appears in the stream's next step.
        """
        messages = [next(stream) for _ in range(count)]
        self.add_step(
            title, *map(format_message, sorted(messages, key=lambda item: item.get("watch_id", 0)))
        )

    def key_values(self) -> None:
        self.record("a first put", put(b"a", b"1"))
        self.record("two puts in a txn: one revision", txn(put(b"b", b"1"), put(b"c", b"1")))
        self.record("  read both keys", get(b"b", b"d"))
        self.record("a key put twice in a txn", txn(put(b"b", b"1"), put(b"b", b"2")))
        self.record("put within a deleted range", txn(put(b"b"), delete(b"a", b"c")))
        self.record("a key deleted twice", txn(delete(b"zz"), delete(b"zz")))
        self.record("a put in each branch", txn(put(b"b", b"1"), otherwise=[put(b"b", b"2")]))
        self.record("reads around a put", txn(get(b"b"), put(b"b", b"9"), get(b"b")))
        self.record("a txn that deletes nothing", txn(delete(b"nope")))
        self.record("delete, then read", txn(delete(b"b"), get(b"b"), get(b"a")))
        self.record(
            "a false compare with an empty failure branch",
            txn(put(b"a"), compare=[condition(b"a", "VERSION", version=7)]),
        )
        self.record("an empty txn", txn())
        self.record("an empty op", txn(Request("", {})))
        self.record("129 ops", txn(*[get(b"a")] * 129))
        self.record("created again: version 1", put(b"b", b"2"))
        self.record("  read b", get(b"b"))
        count_ops = [get(b"a", count_only=True)]
        self.record(
            "value of an absent key != x",
            txn(*count_ops, compare=[condition(b"no", "VALUE", "NOT_EQUAL", value=b"x")]),
        )
        self.record(
            "version of an absent key = 0",
            txn(*count_ops, compare=[condition(b"no", "VERSION", version=0)]),
        )
        self.record(
            "create_revision of a whole range > 0",
            txn(
                *count_ops, compare=[condition(b"a", "CREATE", "GREATER", b"z", create_revision=0)]
            ),
        )
        self.record(
            "an empty range mod = 0",
            txn(*count_ops, compare=[condition(b"x", "MOD", end=b"z", mod_revision=0)]),
        )
        self.record(
            "an empty range mod > 0",
            txn(*count_ops, compare=[condition(b"x", "MOD", "GREATER", b"z", mod_revision=0)]),
        )
        inner = txn(
            put(b"n2"), compare=[condition(b"n1", "VERSION", version=1)], otherwise=[put(b"n3")]
        )
        self.record("nested compares see the state before the txn", txn(put(b"n1"), inner))
        self.record("  read the keys that were written", get(b"n", b"o", keys_only=True))
        self.record("a failing op aborts the txn", txn(put(b"q"), put(b"p", b"1", lease=99)))
        self.record("  read q", get(b"q"))
        self.record("ignore_value of an absent key", put(b"miss", ignore_value=True))
        self.record("ignore_value with a value", put(b"a", b"1", ignore_value=True))
        self.record("ignore_value", put(b"a", ignore_value=True, prev_kv=True))
        self.record("  read a", get(b"a"))
        self.record("ignore_lease of an absent key", put(b"miss", b"1", ignore_lease=True))
        self.record("an empty key", put(b"", b"1"))

    def ranges(self) -> None:
        self.record(
            "limit 1 sets more and the total count", get(b"a", b"z", limit=1, keys_only=True)
        )
        self.record(
            "the most recently modified key",
            get(b"a", b"z", limit=1, keys_only=True, sort_target=3, sort_order=2),
        )
        self.record("sort by value without a sort order", get(b"a", b"c", sort_target=4))
        self.record("max_create_revision", get(b"a", b"z", keys_only=True, max_create_revision=3))
        self.record(
            "min_mod_revision, limit 1",
            get(b"a", b"z", keys_only=True, min_mod_revision=4, limit=1),
        )
        self.record("a historical read has the current header", get(b"a", b"z", revision=2))
        self.record("a historical count", get(b"a", b"z", revision=2, count_only=True))
        self.record("a future revision", get(b"a", revision=10**6))
        self.record("end before start", get(b"n", b"a"))
        self.record("end = start", get(b"a", b"a"))
        self.record("a negative revision means the latest", get(b"a", revision=-5, keys_only=True))
        self.record("serializable", get(b"a", serializable=True))
        self.record("delete a range", delete(b"n", b"o", prev_kv=True))
        self.record("delete nothing", delete(b"n", b"o", prev_kv=True))
        self.record("a value too large", put(b"big", b"x" * (1536 * 1024)))

    def leases(self) -> None:
        def grant(lease: int, ttl: int) -> Request:
            return call("Lease.LeaseGrant", ID=lease, TTL=ttl)

        self.record("too short a ttl", grant(1001, 1))
        self.record("too long a ttl", grant(1002, 9_000_000_001))
        self.record("a lease of 60 s", grant(1003, 60))
        self.record("a duplicate lease id", grant(1003, 5))
        self.record(
            "attach two keys", txn(put(b"l1", b"1", lease=1003), put(b"l2", b"1", lease=1003))
        )
        self.record("a put without a lease detaches the key", put(b"l1", b"2"))
        self.record("attach another key", put(b"l3", b"1", lease=1003))
        self.record("ignore_lease keeps the key attached", put(b"l3", b"2", ignore_lease=True))
        self.record("  read l3", get(b"l3"))
        info = self.send(call("Lease.LeaseTimeToLive", ID=1003, keys=True))
        self.add_step(
            "the attached keys",
            f"{sorted(info['keys'])} {info['grantedTTL']} {0 < info['TTL'] <= 60}",
        )
        self.record("revoke: one revision", call("Lease.LeaseRevoke", ID=1003))
        self.record("  read the remaining keys", get(b"l", b"m"))
        self.record("revoke again", call("Lease.LeaseRevoke", ID=1003))
        self.record("time to live of a revoked lease", call("Lease.LeaseTimeToLive", ID=1003))
        self.record("a put with a revoked lease", put(b"l1", lease=1003))
        self.send(grant(1005, 60))
        with self._etcd.stream("Lease.LeaseKeepAlive", ID=1005) as renewals:
            renewals.send(ID=1003)
            self.record_stream("keep alive a live and a revoked lease", renewals, 2)
        with self._etcd.stream("Watch.Watch") as stream:
            watch(stream, b"e", b"f")
            self.record_stream("a watch", stream, 1)
            self.send(grant(1004, 5))
            self.send(txn(put(b"e1", lease=1004), put(b"e2", lease=1004)))
            self.record_stream("lease expiry deletes all keys in one revision", stream, 2)

    def watches(self) -> None:
        with self._etcd.stream("Watch.Watch") as stream:
            watch(stream, b"w", b"x")
            self.record_stream("watch from the current revision", stream, 1)
            first = self.send(put(b"w", b"1"))["header"]["revision"]
            self.record_stream("a put", stream, 1)
            self.send(txn(put(b"w1", b"1"), put(b"w2", b"1"), delete(b"w")))
            self.record_stream("a txn with three changes", stream, 1)
            watch(stream, b"w", b"x", prev_kv=True)
            self.record_stream("a second watch with prev_kv", stream, 1)
            self.send(put(b"w1", b"2"))
            self.record_stream("a put reaches both watches", stream, 2)
            self.send(delete(b"w1"))
            self.record_stream("a deletion reaches both watches", stream, 2)
            watch(stream, b"w", b"x", start_revision=first)
            self.record_stream("watch from a past revision", stream, 2)
            watch(stream, b"w", b"x", start_revision=first, filters=[0])
            self.record_stream("deletions only", stream, 2)
            stream.send(progress_request={})
            self.record_stream("a progress request", stream, 1)
            watch(stream, b"w", b"x", start_revision=first + 1000)
            self.record_stream("watch from a future revision", stream, 1)
            watch(stream, b"z", b"a")
            self.record_stream("an empty range", stream, 1)
            watch(stream, b"k", watch_id=77)
            watch(stream, b"k", watch_id=77)
            self.record_stream("a duplicate watch id", stream, 2)
            stream.send(cancel_request={"watch_id": 555})
            stream.send(cancel_request={"watch_id": 1})
            self.record_stream("cancel an unknown and an existing watch", stream, 1)
            stream.half_close()
            self.send(put(b"w5", b"1"))
            self.record_stream("events continue after a half-close", stream, 2)

    def compaction(self) -> None:
        delete_revision = self.send(delete(b"w2"))["header"]["revision"]
        self.send(put(b"w3", b"1"))
        self.record("compact", call("KV.Compact", revision=delete_revision, physical=True))
        self.record("compact the same revision again", call("KV.Compact", revision=delete_revision))
        self.record("compact a future revision", call("KV.Compact", revision=10**6))
        self.record("read below the compacted revision", get(b"a", revision=delete_revision - 1))
        self.record(
            "read at the compacted revision", get(b"a", revision=delete_revision, keys_only=True)
        )
        self.record(
            "read below the compacted revision in a txn",
            txn(get(b"a", revision=delete_revision - 1), put(b"never")),
        )
        with self._etcd.stream("Watch.Watch") as stream:
            watch(stream, b"w", b"x", start_revision=delete_revision - 1)
            self.record_stream("watch from below the compacted revision", stream, 2)
            watch(stream, b"w", b"x", start_revision=delete_revision)
            self.record_stream("watch from the compacted revision", stream, 2)

    def locks(self) -> None:
        for lease in 2001, 2002:
            self.send(call("Lease.LeaseGrant", ID=lease, TTL=60))
        self.record("lock", call("Lock.Lock", name=b"lock", lease=2001))
        self.record("lock again with the same lease", call("Lock.Lock", name=b"lock", lease=2001))
        with self._etcd.stream("Watch.Watch") as stream:
            watch(stream, b"lock/", b"lock0")
            next(stream)
            with self._etcd.stream("Lock.Lock", name=b"lock", lease=2002) as waiter:
                self.record_stream("a second client queues", stream, 1)
                self.record("unlock", call("Lock.Unlock", key=b"lock/7d1"))
                self.record_stream("the second client acquires the lock", waiter, 1)
        self.record("campaign", call("Election.Campaign", name=b"vote", lease=2001, value=b"me"))
        self.record("leader", call("Election.Leader", name=b"vote"))
        self.record(
            "leader of an election without candidates", call("Election.Leader", name=b"none")
        )
        for lease in 2001, 2002:
            self.send(call("Lease.LeaseRevoke", ID=lease))

    def record_http(
        self, title: str, path: str, body: Any, method: str = "POST", lines: int = 0
    ) -> None:
        """Record a JSON gateway response, or only the first `lines` lines of a stream."""
        with JsonClient(self._address) as gateway:
            response = gateway.open(path, body, method)
            raw = (
                b"".join([response.readline() for _ in range(lines)]) if lines else response.read()
            )
        status = f"{response.status} {response.headers['Content-Type']}"
        self.add_step(title, status, *map(_normalize_json, raw.decode().splitlines()))

    def gateway(self) -> None:
        key = base64.b64encode(b"j").decode()
        end = base64.b64encode(b"k").decode()
        self.record_http("version", "/version", b"", "GET")
        self.record_http("version with a request body, as Patroni sends", "/version", {}, "GET")
        self.record_http(
            "put, a number as text", "/v3/kv/put", {"key": key, "value": "MQ==", "lease": "0"}
        )
        self.record_http(
            "put, a number as number", "/v3/kv/put", {"key": key, "lease": 0, "new": 1}
        )
        self.record_http("range", "/v3/kv/range", {"key": key, "range_end": end})
        compare = {"key": key, "target": "CREATE", "create_revision": "0"}
        op = {"request_put": {"key": key, "value": "MQ=="}}
        self.record_http("txn that fails", "/v3/kv/txn", {"compare": [compare], "success": [op]})
        self.record_http("an unknown lease", "/v3/kv/put", {"key": key, "lease": "99"})
        self.record_http("no key", "/v3/kv/range", {})
        self.record_http("keep alive a lease that is gone", "/v3/lease/keepalive", {"ID": "99"})
        self.record_http(
            "authenticate without users", "/v3/auth/authenticate", {"name": "a", "password": "b"}
        )
        create = {"key": key, "range_end": end, "start_revision": "2", "filters": []}
        self.record_http(
            "a watch sends one message per line", "/v3/watch", {"create_request": create}, lines=2
        )


def watch(stream: Stream, key: bytes, end: bytes = b"", **options: Any) -> None:
    stream.send(create_request={"key": key, "range_end": end, **options})


def record_transcript(address: str) -> str:
    """Run all scenarios against a server, and return the transcript."""
    with GrpcClient(address) as etcd:
        recorder = Recorder(address, etcd)
        for scenario in (
            "key_values",
            "ranges",
            "leases",
            "watches",
            "compaction",
            "locks",
            "gateway",
        ):
            recorder.add_step(f"== {scenario}")
            getattr(recorder, scenario)()
    return "\n".join(recorder.lines) + "\n"


if __name__ == "__main__":
    sys.stdout.write(record_transcript(sys.argv[1]))
