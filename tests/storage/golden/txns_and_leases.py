"""The part of the golden log that covers transactions and leases.

Each step is either the operations of one request, or the number of milliseconds that pass before an
EXPIRE entry, which expires the leases that are due.

"add" increments a counter, and "copy" copies a prefix, or moves it if its last argument is True.
"""

from typing import Any

from dkv._limits import INT_MAX, MAX_IMPLICIT_KEYS, MAX_TXN_LIST_LENGTH, MAX_TXN_TAKES
from dkv._protocol.ops import operation
from dkv._protocol.schema import RawOp
from dkv._protocol.txn import RELATIONS, TARGETS
from tests.support.protocol.requests import txn


def _put(key: bytes, value: bytes = b"", **options: Any) -> RawOp:
    return operation("put", key=key, value=value, **options)


def _take(lease: int = 11, **options: Any) -> RawOp:
    return operation("take", prefix=b"j/", markers=b"k/", value=b"me", lease=lease, **options)


def _compares(*keys: bytes) -> list[RawOp]:
    """Return a transaction for each compare target (such as "value") and operator."""
    return [
        txn(when=[(target, relation, b"1" if declared.operand_type is bytes else 1, *keys)])
        for target, declared in TARGETS.items()
        for relation in RELATIONS
    ]


_GET = ("get", b"t/1")
_PUTS_TO_FILL_LEASE = [
    _put(b"m" + number.to_bytes(2), lease=8) for number in range(MAX_IMPLICIT_KEYS)
]

# One example of each write operation that was introduced together with transactions.
ONE_OF_EACH = (
    ("lease_grant", 1, 0),
    _put(b"o", lease=1),
    ("lease_renew", 1),
    ("add", b"o/n"),
    ("copy", b"o", b"p"),
    txn(_put(b"q")),
    ("lease_revoke", 1),
)

STEPS: dict[str, list[RawOp] | int] = {
    "leases are granted once": [
        ("lease_grant", 1, 30_000),
        ("lease_grant", 1, 9),
        ("lease_grant", INT_MAX - 1, 1),
    ],
    "writes in a transaction share a revision, with reads in between": [
        txn(_GET, _put(b"t/2", b"2"), _put(b"t/1", b"1", lease=1), ("list",), ("delete", b"q"))
    ],
    "compares of a key": _compares(b"t/1"),
    "compares of an absent key": _compares(b"q"),
    "compares of a range": _compares(b"t/", b"t0"),
    "compares of an empty range": _compares(b"u", b"v"),
    "a nested compare sees the state before the transaction": [
        txn(_put(b"q"), txn(_GET, when=[("count", "=", 1, b"q")], otherwise=[("add", b"n")]))
    ],
    "a key is deleted twice": [
        txn(("delete", b"p"), ("delete_range", b"p", b"q"), ("delete", b"p"))
    ],
    "options of put": [
        _put(b"t/1", b"5", ignore_lease=True),
        _put(b"t/2", lease=1, ignore_value=True),
        _put(b"t/2", b"detached"),
        _put(b"q/", sequential=True),
        txn(*[_put(b"q/", sequential=True)] * 11),
    ],
    "options of put that are refused": [
        _put(b"no", ignore_lease=True),
        _put(b"no", ignore_value=True),
        _put(b"no", lease=99),
        _put(b"q", b"v", ignore_value=True),
        _put(b"q", lease=1, ignore_lease=True),
        _put(b"too long", sequential=True),
        _put(b"q", expected=0, lease=1),
    ],
    "counters": [("add", b"t/1", -7), ("add", b"n", INT_MAX - 1), ("add", b"n"), ("add", b"n", 0)],
    "what counts as a number": [
        op
        for text in (b"007", b"-0", b"", b"+1", b" 1", b"1\n", b"1_0", b"0" * 20)
        for op in (_put(b"n", text), ("add", b"n"))
    ],
    "copies and moves": [
        ("copy", b"t/", b"u/"),
        ("copy", b"t/", b"v/", True),
        ("copy", b"t/", b"w/"),
        ("copy", b"u", b"u/"),
        ("copy", b"u/", b"w" * 24),
    ],
    "conflicts change nothing": [
        txn(_put(b"u/3", lease=1), conflicting_op)
        for conflicting_op in (
            _put(b"u/3"),
            ("delete", b"u/3"),
            ("delete_range", b"u", b"v"),
            ("copy", b"u", b"w"),
            ("lease_revoke", 1),
        )
    ],
    "a refused operation changes nothing": [
        txn(("lease_grant", 2, 0), _put(b"no"), rejected_op)
        for rejected_op in (
            txn(("delete", b"q", 1)),
            ("lease_grant", 2, 0),
            ("lease_revoke", 99),
            (*_GET, None, 1),
            (*_GET, None, INT_MAX),
        )
    ],
    "invalid transaction bodies": [
        *[("txn", body) for body in (b"", b"\x90", b"\x93\x90\x90\x80", b"\x93\x90\x90\x90\0")],
        *map(txn, (("compact",), ("fly",), ("list", b"b", b"a"), ("delete_range", b"a", b"b", 1))),
        *[txn(when=[c]) for c in ((), ("age", "=", 1, b"k"), ("count", "=", -1, b"k"))],
        txn(_GET, name="read_txn"),
    ],
    "bodies at their limits and beyond": [
        txn(txn(txn(txn()))),
        txn(txn(txn(txn(txn())))),
        txn(*[("list",)] * (MAX_TXN_LIST_LENGTH + 1)),
        *[txn(*[("list",)] * 127, last, otherwise=[("list",)] * 128) for last in (_GET, txn(_GET))],
    ],
    "a lease is revoked once": [("lease_revoke", 1), ("lease_revoke", 1), ("lease_renew", 1)],
    "a lease lasts for one transaction": [txn(("lease_grant", 2, 0), ("lease_revoke", 2))],
    "leases that will expire": [
        txn(("lease_grant", n, 2_000), _put(b"y%d" % n, lease=n), _put(b"x%d" % n, lease=n))
        for n in (5, 4, 3)
    ],
    "no lease expires yet": 1_999,
    "one lease is renewed": [("lease_renew", 3)],
    "the others expire, in the order of their ids": 1,
    "compaction at the revision of an expiry": [("compact",)],
    "a key of that revision is created again": [_put(b"x5"), ("lease_renew", 5)],
    "the renewed lease expires": 1_999,
    "a lease reaches its key limit": [
        ("lease_grant", 8, 0),
        *[
            txn(*_PUTS_TO_FILL_LEASE[offset : offset + MAX_TXN_LIST_LENGTH])
            for offset in range(0, len(_PUTS_TO_FILL_LEASE), MAX_TXN_LIST_LENGTH)
        ],
    ],
    "too many keys for a lease, a range and a revision": [
        _put(b"z", lease=8),
        _PUTS_TO_FILL_LEASE[0],
        txn(when=[("count", "=", MAX_IMPLICIT_KEYS, b"m", b"n")]),
        txn(when=[("count", ">", 0, b"m", b"n\0")]),
        txn(("lease_revoke", 8), _put(b"z")),
        txn(("lease_grant", 9, 0), _put(b"z", lease=9)),
    ],
    "the full lease expires alone": 2_000,
    "the next lease expires in the next entry": 0,
    "keys to take": [_put(key, b"1") for key in (b"j/1", b"j/3", b"j/4", b"i/2", b"i/3", b"h/2")],
    "takes that are refused": [
        _take(ttl_ms=1),
        txn(_take()),
        txn(_take(ttl_ms=1, notes=b"k/n")),
        txn(_take(ttl_ms=1, second_prefix=b"j")),
        txn(_take(ttl_ms=1), ("lease_revoke", 11)),
        txn(*[_take(ttl_ms=1)] * (MAX_TXN_TAKES + 1)),
    ],
    "takes that find nothing grant no lease": [
        txn(_take(ttl_ms=1, **options))
        for options in ({"start": b"5"}, {"end": b"1"}, {"not_before_ms": INT_MAX - 1})
    ],
    "takes share a lease and a limit": [
        txn(_take(ttl_ms=1), _take(ttl_ms=1, limit=2, second_prefix=b"i/", notes=b"h/"))
    ],
    "a take skips held and changed keys": [
        txn(("delete", b"j/1"), ("delete", b"k/1"), ("delete", b"j/3"), _take(second_prefix=b"i/"))
    ],
    "presence reflects earlier writes": [
        txn(write, txn(when=[("present", "=", 1, b"h/", b"h0")]))
        for write in (("delete", b"h/2"), _put(b"h/3"))
    ],
    "a lease that keeps its keys is renewed and revoked": [
        ("lease_renew", 11),
        ("lease_revoke", 11),
    ],
    "an abandoned key is taken again": [txn(_take(12, ttl_ms=1))],
    "a lease that keeps its keys expires": 2_000,
}
