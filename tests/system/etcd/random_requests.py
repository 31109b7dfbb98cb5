"""Generates random requests for etcd's KV service, on so few keys that they often interact.

The requests avoid four quirks of etcd 3.4, where dkv follows the API documentation instead:

- Given a sort target but no sort order, etcd applies the limit before it sorts.
- etcd's duplicate key check misses open-ended range deletions, and a deletion in one nested
  transaction after a put in another.
- etcd treats a negative revision as unset, but inside a transaction as compacted.
- If a transaction has several errors, etcd reports those of puts first. Each request therefore
  contains only one kind of error.
"""

from random import Random
from typing import Any

MessageDict = dict[str, Any]

# Go's sort is stable for up to 12 elements. With more keys, the order of ties would be undefined.
KEYS = b"\0", b"a", b"a\0", b"a/", b"a/1", b"a/2", b"a0", b"b", b"b\xff", b"c", b"\xff", b"\xff\xff"
LEASES = 101, 102  # The test grants these leases first.
_VALUES = b"", b"\0", b"1", b"10", b"2", b"\xff", b"x" * 300
_FILTERS = "min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"
# The field of a Compare that holds the operand, indexed by the CompareTarget enum.
_OPERANDS = "version", "create_revision", "mod_revision", "value", "lease"
_ERROR_KINDS = "absent key", "lease", "revision", "none"


class RandomRequests:
    """A seeded request generator. The caller must keep `revision` equal to the store's revision."""

    def __init__(self, seed: int) -> None:
        self._rng = Random(seed)
        self._error_kind = ""
        self.revision = 1

    def generate(self) -> tuple[str, MessageDict]:
        """Return the name of a KV method and a request for it."""
        rng = self._rng
        self._error_kind = rng.choice(_ERROR_KINDS)
        method, build_request = rng.choices(
            [
                ("Range", self._range),
                ("Put", self._put),
                ("DeleteRange", self._delete),
                ("Txn", self._top_level_txn),
                ("Txn", self._compare_and_swap),
                ("Compact", lambda: {"revision": self._revision(), "physical": self._chance(0.5)}),
            ],
            (25, 22, 4, 40, 7, 2),
        )[0]
        return method, build_request()

    def _chance(self, probability: float) -> bool:
        return self._rng.random() < probability

    def _flags(self, probability: float, *names: str) -> MessageDict:
        return {name: True for name in names if self._chance(probability)}

    def _revision(self) -> int:
        if self._chance(0.05):
            return self._rng.choice((-1, 1, 2**62, 2**63 - 1))
        return self.revision + 1 - int(self._rng.expovariate(1 / 10))

    def _key(self) -> bytes:
        return b"" if self._chance(0.003) else self._rng.choice(KEYS)

    def _keys(self, range_probability: float) -> MessageDict:
        if not self._chance(range_probability):
            return {"key": self._key()}
        keys = [self._key(), self._rng.choice(KEYS)]
        start, end = sorted(keys) if self._chance(0.85) else keys
        return {"key": start, "range_end": b"\0" if self._chance(0.3) else end}

    def _range(self) -> MessageDict:
        rng = self._rng
        request = self._keys(0.75) | self._flags(0.15, "keys_only", "count_only", "serializable")
        request |= {name: self._revision() for name in _FILTERS if self._chance(0.1)}
        if self._chance(0.4):
            request["limit"] = rng.choice((-1, 1, 1, 2, 3, 5, 2**63 - 1))
        if self._chance(0.4):
            request["sort_target"] = rng.randrange(5)
            # With a limit, exclude the sort order NONE (0), to avoid the first quirk above.
            request["sort_order"] = rng.randrange("limit" in request, 3)
        if self._error_kind == "revision" and self._chance(0.7):
            request["revision"] = self._revision()
        return request

    def _put(self) -> MessageDict:
        rng = self._rng
        request = {"key": self._key(), "value": rng.choice(_VALUES)} | self._flags(0.4, "prev_kv")
        if self._chance(0.3):
            request["lease"] = rng.choice((*LEASES, 999) if self._error_kind == "lease" else LEASES)
        if self._error_kind == "absent key":
            for field in "value", "lease":
                if self._chance(0.3):
                    request[f"ignore_{field}"] = True
                    if self._chance(0.95):
                        request.pop(field, None)
        return request

    def _delete(self) -> MessageDict:
        return self._keys(0.4) | self._flags(0.6, "prev_kv")

    def _compare(self) -> MessageDict:
        rng = self._rng
        target = rng.randrange(5)
        field = _OPERANDS[target if self._chance(0.95) else rng.randrange(5)]
        operands = {"value": _VALUES, "lease": (-1, 0, *LEASES), "version": range(-1, 4)}
        operand = rng.choice(operands.get(field, (0, self._revision())))  # type: ignore[arg-type]
        return self._keys(0.25) | {"target": target, "result": rng.randrange(4), field: operand}

    def _compare_and_swap(self) -> MessageDict:
        """Return a compare-and-swap as Kubernetes sends it, or a slight variation."""
        key = self._key()
        other = self._key() if self._chance(0.1) else key
        revision = 0 if self._chance(0.4) else self.revision - self._rng.randrange(3)
        put = {"request_put": self._put() | {"key": other}}
        return {
            "compare": [{"key": key, "target": 2, "mod_revision": revision}],
            "success": [put if self._chance(0.6) else {"request_delete_range": {"key": other}}],
            "failure": [{"request_range": {"key": key}}] * self._chance(0.7),
        }

    def _top_level_txn(self) -> MessageDict:
        while True:
            request = self._txn(1)
            if not _has_undetected_duplicate(request):
                return request

    def _txn(self, depth: int) -> MessageDict:
        rng = self._rng
        return {
            "compare": [self._compare() for _ in range(rng.choice((0, 1, 1, 1, 2)))],
            "success": [self._op(depth) for _ in range(rng.randrange(5 if depth == 1 else 3))],
            "failure": [self._op(depth) for _ in range(rng.randrange(5 if depth == 1 else 3))],
        }

    def _op(self, depth: int) -> MessageDict:
        roll = self._rng.random()
        if roll < 0.002:
            return {}
        if roll < 0.15 and depth < 4:
            return {"request_txn": self._txn(depth + 1)}
        if roll < 0.55:
            read = self._range()
            return {"request_range": read | {"revision": max(read.get("revision", 0), 0)}}
        if roll < 0.85:
            return {"request_put": self._put()}
        return {"request_delete_range": self._delete()}


def _find_requests(op: MessageDict, kind: str) -> list[MessageDict]:
    """Return the requests of one kind in an operation, in all its branches."""
    nested = op.get("request_txn")
    if nested is None:
        return [op[kind]] if kind in op else []
    return [
        request
        for candidate in nested["success"] + nested["failure"]
        for request in _find_requests(candidate, kind)
    ]


def _has_undetected_duplicate(txn: MessageDict) -> bool:
    """Return whether a put overlaps a deletion in a way that etcd 3.4 fails to reject."""
    for ops in txn["success"], txn["failure"]:
        for op in ops:
            others = [candidate for candidate in ops if candidate is not op]
            for deletion in _find_requests(op, "request_delete_range"):
                start = deletion["key"]
                end = deletion.get("range_end", start + b"\0")
                for other in others:
                    keys = [put["key"] for put in _find_requests(other, "request_put")]
                    both_nested = "request_txn" in op and "request_txn" in other
                    if end == b"\0" and any(start <= key for key in keys):
                        return True
                    if both_nested and any(start <= key < end for key in keys):
                        return True
            if "request_txn" in op and _has_undetected_duplicate(op["request_txn"]):
                return True
    return False
