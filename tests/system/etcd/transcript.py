"""A hundred small questions about etcd's API, and a server's answers as text.

The server's store must be empty. `answers.txt` has those of etcd 3.4.23. To record them again:

    python -m tests.system.etcd.transcript HOST:PORT > tests/system/etcd/transcript.txt
"""

import base64
import json
import sys
from typing import Any, NamedTuple

from dkv.etcd.errors import EtcdError
from tests.support.etcd.clients import GrpcClient, JsonClient, Stream
from tests.support.etcd.messages import MessageDict

_OF_THE_SERVER = "cluster_id", "member_id", "raft_term"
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


def when(
    key: bytes, target: str, result: str = "EQUAL", end: bytes = b"", **operand: Any
) -> MessageDict:
    enums = {"target": _TARGETS.index(target), "result": _RESULTS.index(result)}
    return {"key": key, "range_end": end, **enums, **operand}


def call(method: str, **fields: Any) -> Request:
    return Request(method, fields)


def text(value: Any) -> str:
    """Return a message in one line, without what names the server."""
    if not isinstance(value, dict):
        return repr(value)
    parts = [
        f"{name}={text(each)}"
        for name, content in value.items()
        if name not in _OF_THE_SERVER
        for each in (content if isinstance(content, list) else [content])
    ]
    return "{" + " ".join(parts) + "}"


def _document(line: str) -> str:
    def tidy(pairs: list[tuple[str, Any]]) -> MessageDict:
        versions = {"etcdserver": "x.y.z", "etcdcluster": "x.y.z"}
        return {k: versions.get(k, v) for k, v in sorted(pairs) if k not in _OF_THE_SERVER}

    return json.dumps(json.loads(line, object_pairs_hook=tidy)) if line[:1] == "{" else line


class Questions:
    """Asks one server. `lines` has each question, and its answers below it."""

    def __init__(self, address: str, etcd: GrpcClient) -> None:
        self._address = address
        self._etcd = etcd
        self.lines: list[str] = []

    def note(self, title: str, *answers: str) -> None:
        self.lines += [title, *[f"    {answer}" for answer in answers]]

    def ask(self, request: Request) -> MessageDict:
        return self._etcd(request.method, **request.fields)

    def show(self, title: str, request: Request) -> None:
        try:
            self.note(title, text(self.ask(request)))
        except EtcdError as error:
            self.note(title, f"error {error.code}: {error.message}")

    def hear(self, title: str, stream: Stream, count: int) -> None:
        """Note the next messages, one watch after the other. One too many shows the next time."""
        messages = [next(stream) for _ in range(count)]
        self.note(title, *map(text, sorted(messages, key=lambda each: each.get("watch_id", 0))))

    def key_values(self) -> None:
        self.show("a first put", put(b"a", b"1"))
        self.show("two puts in a txn: one revision", txn(put(b"b", b"1"), put(b"c", b"1")))
        self.show("  both", get(b"b", b"d"))
        self.show("a key put twice in a txn", txn(put(b"b", b"1"), put(b"b", b"2")))
        self.show("put within a deleted range", txn(put(b"b"), delete(b"a", b"c")))
        self.show("a key deleted twice", txn(delete(b"zz"), delete(b"zz")))
        self.show("a put in each branch", txn(put(b"b", b"1"), otherwise=[put(b"b", b"2")]))
        self.show("reads around a put", txn(get(b"b"), put(b"b", b"9"), get(b"b")))
        self.show("a txn that deletes nothing", txn(delete(b"nope")))
        self.show("delete, then read", txn(delete(b"b"), get(b"b"), get(b"a")))
        self.show(
            "a false compare, nothing else",
            txn(put(b"a"), compare=[when(b"a", "VERSION", version=7)]),
        )
        self.show("a txn with nothing in it", txn())
        self.show("an empty op", txn(Request("", {})))
        self.show("129 ops", txn(*[get(b"a")] * 129))
        self.show("created again: version 1", put(b"b", b"2"))
        self.show("  it", get(b"b"))
        seen = [get(b"a", count_only=True)]
        self.show(
            "value of an absent key != x",
            txn(*seen, compare=[when(b"no", "VALUE", "NOT_EQUAL", value=b"x")]),
        )
        self.show(
            "version of an absent key = 0", txn(*seen, compare=[when(b"no", "VERSION", version=0)])
        )
        self.show(
            "all of a range created > 0",
            txn(*seen, compare=[when(b"a", "CREATE", "GREATER", b"z", create_revision=0)]),
        )
        self.show(
            "an empty range mod = 0",
            txn(*seen, compare=[when(b"x", "MOD", end=b"z", mod_revision=0)]),
        )
        self.show(
            "an empty range mod > 0",
            txn(*seen, compare=[when(b"x", "MOD", "GREATER", b"z", mod_revision=0)]),
        )
        inner = txn(put(b"n2"), compare=[when(b"n1", "VERSION", version=1)], otherwise=[put(b"n3")])
        self.show("nested: compares see the store before it", txn(put(b"n1"), inner))
        self.show("  which of them", get(b"n", b"o", keys_only=True))
        self.show("one op that fails: none is done", txn(put(b"q"), put(b"p", b"1", lease=99)))
        self.show("  q", get(b"q"))
        self.show("ignore_value of an absent key", put(b"miss", ignore_value=True))
        self.show("ignore_value with a value", put(b"a", b"1", ignore_value=True))
        self.show("ignore_value", put(b"a", ignore_value=True, prev_kv=True))
        self.show("  a", get(b"a"))
        self.show("ignore_lease of an absent key", put(b"miss", b"1", ignore_lease=True))
        self.show("an empty key", put(b"", b"1"))

    def ranges(self) -> None:
        self.show("limit 1: more, and the whole count", get(b"a", b"z", limit=1, keys_only=True))
        self.show(
            "the one changed last",
            get(b"a", b"z", limit=1, keys_only=True, sort_target=3, sort_order=2),
        )
        self.show("by value, no order told", get(b"a", b"c", sort_target=4))
        self.show("max_create_revision", get(b"a", b"z", keys_only=True, max_create_revision=3))
        self.show(
            "min_mod_revision, limit 1",
            get(b"a", b"z", keys_only=True, min_mod_revision=4, limit=1),
        )
        self.show("an old revision: the header is of now", get(b"a", b"z", revision=2))
        self.show("its count", get(b"a", b"z", revision=2, count_only=True))
        self.show("a future revision", get(b"a", revision=10**6))
        self.show("end before start", get(b"n", b"a"))
        self.show("end = start", get(b"a", b"a"))
        self.show("a negative revision is none", get(b"a", revision=-5, keys_only=True))
        self.show("serializable", get(b"a", serializable=True))
        self.show("delete a range", delete(b"n", b"o", prev_kv=True))
        self.show("delete nothing", delete(b"n", b"o", prev_kv=True))
        self.show("a value too large", put(b"big", b"x" * (1536 * 1024)))

    def leases(self) -> None:
        def grant(lease: int, ttl: int) -> Request:
            return call("Lease.LeaseGrant", ID=lease, TTL=ttl)

        self.show("too short a ttl", grant(1001, 1))
        self.show("too long a ttl", grant(1002, 9_000_000_001))
        self.show("a lease of 60 s", grant(1003, 60))
        self.show("an id that is taken", grant(1003, 5))
        self.show("two keys on it", txn(put(b"l1", b"1", lease=1003), put(b"l2", b"1", lease=1003)))
        self.show("a put without lease takes one off", put(b"l1", b"2"))
        self.show("another", put(b"l3", b"1", lease=1003))
        self.show("ignore_lease keeps it on", put(b"l3", b"2", ignore_lease=True))
        self.show("  l3", get(b"l3"))
        info = self.ask(call("Lease.LeaseTimeToLive", ID=1003, keys=True))
        self.note(
            "its keys", f"{sorted(info['keys'])} {info['grantedTTL']} {0 < info['TTL'] <= 60}"
        )
        self.show("revoke: one revision", call("Lease.LeaseRevoke", ID=1003))
        self.show("  l*", get(b"l", b"m"))
        self.show("revoke again", call("Lease.LeaseRevoke", ID=1003))
        self.show("its time to live", call("Lease.LeaseTimeToLive", ID=1003))
        self.show("a put on it", put(b"l1", lease=1003))
        self.ask(grant(1005, 60))
        with self._etcd.stream("Lease.LeaseKeepAlive", ID=1005) as renewals:
            renewals.send(ID=1003)
            self.hear("kept alive: one that is, one that is gone", renewals, 2)
        with self._etcd.stream("Watch.Watch") as stream:
            watch(stream, b"e", b"f")
            self.hear("a watch", stream, 1)
            self.ask(grant(1004, 2))
            self.ask(txn(put(b"e1", lease=1004), put(b"e2", lease=1004)))
            self.hear("a lease that expires takes its keys in one revision", stream, 2)

    def watches(self) -> None:
        with self._etcd.stream("Watch.Watch") as stream:
            watch(stream, b"w", b"x")
            self.hear("from now", stream, 1)
            first = self.ask(put(b"w", b"1"))["header"]["revision"]
            self.hear("a put", stream, 1)
            self.ask(txn(put(b"w1", b"1"), put(b"w2", b"1"), delete(b"w")))
            self.hear("a txn of three", stream, 1)
            watch(stream, b"w", b"x", prev_kv=True)
            self.hear("a second one, with the value before", stream, 1)
            self.ask(put(b"w1", b"2"))
            self.hear("a put for both", stream, 2)
            self.ask(delete(b"w1"))
            self.hear("a deletion for both", stream, 2)
            watch(stream, b"w", b"x", start_revision=first)
            self.hear("from the past", stream, 2)
            watch(stream, b"w", b"x", start_revision=first, filters=[0])
            self.hear("deletions only", stream, 2)
            stream.send(progress_request={})
            self.hear("progress, asked for", stream, 1)
            watch(stream, b"w", b"x", start_revision=first + 1000)
            self.hear("from the future", stream, 1)
            watch(stream, b"z", b"a")
            self.hear("an empty range", stream, 1)
            watch(stream, b"k", watch_id=77)
            watch(stream, b"k", watch_id=77)
            self.hear("an id of one's own, twice", stream, 2)
            stream.send(progress_request={})
            self.hear("progress beside a watch from the future", stream, 1)
            stream.send(cancel_request={"watch_id": 555})
            stream.send(cancel_request={"watch_id": 1})
            self.hear("cancelled: none, and a watch", stream, 1)
            stream.half_close()
            self.ask(put(b"w5", b"1"))
            self.hear("the client's half is closed: events go on", stream, 2)

    def compaction(self) -> None:
        deleted = self.ask(delete(b"w2"))["header"]["revision"]
        self.ask(put(b"w3", b"1"))
        self.show("compact", call("KV.Compact", revision=deleted, physical=True))
        self.show("the same again", call("KV.Compact", revision=deleted))
        self.show("in the future", call("KV.Compact", revision=10**6))
        self.show("a read before it", get(b"a", revision=deleted - 1))
        self.show("a read at it", get(b"a", revision=deleted, keys_only=True))
        self.show("a read before it, in a txn", txn(get(b"a", revision=deleted - 1), put(b"never")))
        with self._etcd.stream("Watch.Watch") as stream:
            watch(stream, b"w", b"x", start_revision=deleted - 1)
            self.hear("a watch from before it", stream, 2)
            watch(stream, b"w", b"x", start_revision=deleted)
            self.hear("a watch from it on", stream, 2)

    def locks(self) -> None:
        for lease in 2001, 2002:
            self.ask(call("Lease.LeaseGrant", ID=lease, TTL=60))
        self.show("lock", call("Lock.Lock", name=b"lock", lease=2001))
        self.show("again by the same lease", call("Lock.Lock", name=b"lock", lease=2001))
        with self._etcd.stream("Watch.Watch") as stream:
            watch(stream, b"lock/", b"lock0")
            next(stream)
            with self._etcd.stream("Lock.Lock", name=b"lock", lease=2002) as waiter:
                self.hear("another waits", stream, 1)
                self.show("unlock", call("Lock.Unlock", key=b"lock/7d1"))
                self.hear("the other has it", waiter, 1)
        self.show("campaign", call("Election.Campaign", name=b"vote", lease=2001, value=b"me"))
        self.show("leader", call("Election.Leader", name=b"vote"))
        self.show("leader of nothing", call("Election.Leader", name=b"none"))
        for lease in 2001, 2002:
            self.ask(call("Lease.LeaseRevoke", ID=lease))

    def post(self, title: str, path: str, body: Any, method: str = "POST", lines: int = 0) -> None:
        """Note the whole response, or so many lines of a stream."""
        with JsonClient(self._address) as gateway:
            response = gateway.open(path, body, method)
            raw = (
                b"".join([response.readline() for _ in range(lines)]) if lines else response.read()
            )
        status = f"{response.status} {response.headers['Content-Type']}"
        self.note(title, status, *map(_document, raw.decode().splitlines()))

    def gateway(self) -> None:
        key = base64.b64encode(b"j").decode()
        end = base64.b64encode(b"k").decode()
        self.post("version", "/version", b"", "GET")
        self.post("version, asked with a body as Patroni does", "/version", {}, "GET")
        self.post(
            "put, a number as text", "/v3/kv/put", {"key": key, "value": "MQ==", "lease": "0"}
        )
        self.post("put, a number as number", "/v3/kv/put", {"key": key, "lease": 0, "new": 1})
        self.post("range", "/v3/kv/range", {"key": key, "range_end": end})
        compare = {"key": key, "target": "CREATE", "create_revision": "0"}
        op = {"request_put": {"key": key, "value": "MQ=="}}
        self.post("txn that fails", "/v3/kv/txn", {"compare": [compare], "success": [op]})
        self.post("no lease", "/v3/kv/put", {"key": key, "lease": "99"})
        self.post("no key", "/v3/kv/range", {})
        self.post("keep alive a lease that is gone", "/v3/lease/keepalive", {"ID": "99"})
        self.post(
            "authenticate without users", "/v3/auth/authenticate", {"name": "a", "password": "b"}
        )
        self.post("no such call", "/v3/kv/nope", {})
        self.post("GET of a call", "/v3/kv/range", b"", "GET")
        create = {"key": key, "range_end": end, "start_revision": "2", "filters": []}
        self.post("a watch: a line a message", "/v3/watch", {"create_request": create}, lines=2)


def watch(stream: Stream, key: bytes, end: bytes = b"", **options: Any) -> None:
    stream.send(create_request={"key": key, "range_end": end, **options})


def answers_of(address: str) -> str:
    """Ask a server all questions, and return them with its answers."""
    with GrpcClient(address) as etcd:
        asker = Questions(address, etcd)
        for part in "key_values", "ranges", "leases", "watches", "compaction", "locks", "gateway":
            asker.note(f"== {part}")
            getattr(asker, part)()
    return "\n".join(asker.lines) + "\n"


if __name__ == "__main__":
    sys.stdout.write(answers_of(sys.argv[1]))
