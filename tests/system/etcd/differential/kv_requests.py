"""Generates random requests for etcd's KV service, on so few keys that they often interact."""

from random import Random

from dkv._limits import MAX_TXN_DEPTH
from tests.support.etcd.messages import MessageDict
from tests.system.etcd.differential.state import State

# Go's sort is stable for up to 12 elements. With more keys, the order of ties would be undefined.
KEYS = b"\0", b"a", b"a\0", b"a/", b"a/1", b"a/2", b"a0", b"b", b"b\xff", b"c", b"\xff", b"\xff\xff"
LEASES = 1, 101, 2**62 - 1, 2**62, 0x694D_7A3B_1C2D_3E4F, 2**63 - 1
_VALUES = b"", b"\0", b"1", b"10", b"2", b"\xff", b"x" * 300
_FILTERS = "min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"
# The field of a Compare that holds the operand, indexed by the CompareTarget enum.
_OPERANDS = "version", "create_revision", "mod_revision", "value", "lease"
_ERROR_KINDS = "absent key", "lease", "revision", "none"


class KvRequests:
    """Generates requests whose revisions and leases suit the current `state`."""

    def __init__(self, rng: Random, state: State) -> None:
        self._rng = rng
        self._state = state
        self._error_kind = ""

    def generate(self) -> tuple[str, MessageDict]:
        """Return the name of a KV method and a request for it."""
        rng = self._rng
        # Which of several errors a transaction reports is unspecified, so allow only one kind.
        self._error_kind = rng.choice(_ERROR_KINDS)
        method, build_request = rng.choices(
            [
                ("Range", self._range),
                ("Put", self._put),
                ("DeleteRange", self._delete),
                ("Txn", lambda: self._txn(1)),
                ("Txn", self._compare_and_swap),
                ("Compact", lambda: {"revision": self.revision(), "physical": self.chance(0.5)}),
            ],
            (32, 28, 5, 27, 7, 1),
        )[0]
        return f"KV.{method}", build_request()

    def chance(self, probability: float) -> bool:
        return self._rng.random() < probability

    def flags(self, probability: float, *names: str) -> MessageDict:
        return {name: True for name in names if self.chance(probability)}

    def revision(self) -> int:
        if self.chance(0.05):
            return self._rng.choice((-1, 1, 2**62, 2**63 - 1))
        return self._state.revision + 1 - int(self._rng.expovariate(1 / 10))

    def _key(self) -> bytes:
        return b"" if self.chance(0.003) else self._rng.choice(KEYS)

    def keys(self, range_probability: float) -> MessageDict:
        if not self.chance(range_probability):
            return {"key": self._key()}
        keys = [self._key(), self._rng.choice(KEYS)]
        start, end = sorted(keys) if self.chance(0.85) else keys
        return {"key": start, "range_end": b"\0" if self.chance(0.3) else end}

    def _range(self) -> MessageDict:
        rng = self._rng
        request = self.keys(0.75) | self.flags(0.15, "keys_only", "count_only", "serializable")
        request |= {name: self.revision() for name in _FILTERS if self.chance(0.1)}
        if self.chance(0.4):
            request["limit"] = rng.choice((-1, 1, 1, 2, 3, 5, 2**63 - 1))
        if self.chance(0.4):
            request["sort_target"] = rng.randrange(5)
            request["sort_order"] = rng.randrange(3)
        if self._error_kind == "revision" and self.chance(0.7):
            request["revision"] = self.revision()
        return request

    def _put(self) -> MessageDict:
        rng = self._rng
        request = {"key": self._key(), "value": rng.choice(_VALUES)} | self.flags(0.4, "prev_kv")
        if self.chance(0.3):
            leases = LEASES if self._error_kind == "lease" else (0, *self._state.lease_owners)
            request["lease"] = -1 if self.chance(0.005) else rng.choice(leases)
        if self._error_kind == "absent key":
            for field in "value", "lease":
                if self.chance(0.3):
                    request[f"ignore_{field}"] = True
                    if self.chance(0.95):
                        request.pop(field, None)
        return request

    def _delete(self) -> MessageDict:
        return self.keys(0.4) | self.flags(0.6, "prev_kv")

    def _compare(self) -> MessageDict:
        rng = self._rng
        target = rng.randrange(5)
        field = _OPERANDS[target if self.chance(0.95) else rng.randrange(5)]
        operands = {"value": _VALUES, "lease": (-1, 0, *LEASES), "version": range(-1, 4)}
        operand = rng.choice(operands.get(field, (0, self.revision())))
        return self.keys(0.25) | {"target": target, "result": rng.randrange(4), field: operand}

    def _compare_and_swap(self) -> MessageDict:
        """Return a compare-and-swap as Kubernetes sends it, or a slight variation."""
        key = self._key()
        other = self._key() if self.chance(0.1) else key
        revision = 0 if self.chance(0.4) else self._state.revision - self._rng.randrange(3)
        put = {"request_put": self._put() | {"key": other}}
        return {
            "compare": [{"key": key, "target": 2, "mod_revision": revision}],
            "success": [put if self.chance(0.6) else {"request_delete_range": {"key": other}}],
            "failure": [{"request_range": {"key": key}}] * self.chance(0.7),
        }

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
        if roll < 0.15 and depth < MAX_TXN_DEPTH:
            return {"request_txn": self._txn(depth + 1)}
        if roll < 0.55:
            return {"request_range": self._range()}
        if roll < 0.85:
            return {"request_put": self._put()}
        return {"request_delete_range": self._delete()}
