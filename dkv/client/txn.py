"""Build transactions: `If` makes compares, `Do` makes operations.

kv.txn([If.value("a") == "1", If.absent("b")], [Do.put("a", "2"), Do.get("c")], [Do.get("a")])
"""

from collections.abc import Callable, Iterable
from random import Random
from typing import Any, NamedTuple, NoReturn, Unpack

from dkv.client import calls, results
from dkv.client.calls import CallSpec, HasId, Key, PageOptions, as_bytes, lease_id
from dkv.client.grouping import ALONE, PUTS, WRITES, CallResult
from dkv.client.results import Difference, Item, Written
from dkv.errors import Code, Invalid
from dkv.limits import KIB, MAX_LEASE_ID, MAX_TXN_LIST_LENGTH, take_within_size
from dkv.protocol.ranges import end_of_prefix
from dkv.protocol.schema import RawOp
from dkv.protocol.txn import Txn, WriteFlags, classify_txn, pack_txn

_REVERT_BYTES = 256 * KIB  # per transaction


class Outcome(NamedTuple):
    """The result of a transaction. `succeeded`: all compares held, so `then` was executed; an
    outcome is true only then. `results` has one element per operation of the branch that was taken.
    `revision` is that of all its changes, or the store's if it changed nothing."""

    succeeded: bool
    results: tuple[Any, ...]
    revision: int

    def __bool__(self) -> bool:
        return self.succeeded


class Compare:
    """A condition of a transaction, made by `If`."""

    def __init__(self, *fields: Any) -> None:
        self._fields = fields

    def _parts(self) -> tuple[RawOp, ...]:
        """Return the compares of the protocol that it stands for."""
        return (self._fields,)

    def __repr__(self) -> str:
        return " and ".join(f"Compare{part}" for part in self._parts())

    def __bool__(self) -> NoReturn:
        raise TypeError(
            "a compare has no truth value: give `txn` a list instead of `and` or `a < x < b`"
        )


class _Target:
    """A property of a key or of a range. `==`, `!=`, `<` and `>` make a `Compare` of it."""

    def __init__(self, name: str, *keys: bytes) -> None:
        self._name = name
        self._keys = keys

    def _compare(self, relation: str, operand: Any) -> Compare:
        operand = as_bytes(operand) if self._name == "value" else getattr(operand, "id", operand)
        return Compare(self._name, relation, operand, *self._keys)

    def __eq__(self, operand: object) -> Compare:  # type: ignore[override]
        return self._compare("=", operand)

    def __ne__(self, operand: object) -> Compare:  # type: ignore[override]
        return self._compare("!=", operand)

    def __lt__(self, operand: Key | int) -> Compare:
        return self._compare("<", operand)

    def __gt__(self, operand: Key | int) -> Compare:
        return self._compare(">", operand)

    def __le__(self, _operand: object) -> NoReturn:
        raise TypeError("a compare has ==, !=, < or >: write `< 4` instead of `<= 3`")

    __ge__ = __le__


class _AllKeys(NamedTuple):
    value: _Target
    version: _Target
    created: _Target
    revision: _Target
    lease: _Target


def _range_of(prefix: Key) -> tuple[bytes, bytes]:
    return as_bytes(prefix), end_of_prefix(as_bytes(prefix))


class If:
    """Makes compares, such as `If.revision("a") < 9`. All numbers of an absent key are 0."""

    @staticmethod
    def value(key: Key) -> _Target:
        """The value, compared as bytes. No compare holds for an absent key, not even `!=`."""
        return _Target("value", as_bytes(key))

    @staticmethod
    def version(key: Key) -> _Target:
        """The number of puts since the key was created."""
        return _Target("version", as_bytes(key))

    @staticmethod
    def created(key: Key) -> _Target:
        """The revision at which the key was created."""
        return _Target("created", as_bytes(key))

    @staticmethod
    def revision(key: Key) -> _Target:
        """The revision of the key's last put."""
        return _Target("revision", as_bytes(key))

    @staticmethod
    def lease(key: Key) -> _Target:
        """The id of the key's lease."""
        return _Target("lease", as_bytes(key))

    @staticmethod
    def exists(key: Key) -> Compare:
        """The key exists."""
        return If.version(key) > 0

    @staticmethod
    def absent(key: Key) -> Compare:
        """The key does not exist."""
        return If.version(key) == 0

    @staticmethod
    def count(prefix: Key) -> _Target:
        """The number of keys with a prefix, of which there may be 4,096 at most."""
        return _Target("count", *_range_of(prefix))

    @staticmethod
    def all(prefix: Key) -> _AllKeys:
        """Every key with a prefix: `If.all("jobs/").revision < 9`. If there is none, this is like
        one absent key."""
        return _AllKeys(*[_Target(name, *_range_of(prefix)) for name in _AllKeys._fields])


class Do:
    """An operation of a transaction. Each method makes one, and says what its result is."""

    def __init__(
        self, op: RawOp, read: Callable[[CallResult], Any] = lambda response: response[0]
    ) -> None:
        self._op = op
        self._read = read

    def __repr__(self) -> str:
        return f"Do{self._op}"

    @staticmethod
    def put(
        key: Key,
        value: Key | None,
        *,
        lease: HasId | int = 0,
        keep_lease: bool = False,
        stamp: bool = False,
    ) -> "Do":
        """Set a key; the result is 1. The value None keeps the present one. `stamp` appends the
        revision and the place in it to the key, so that such keys are unique and in order."""
        op: RawOp = "put", as_bytes(key), b"" if value is None else as_bytes(value)
        options = None, lease_id(lease), keep_lease, value is None, stamp
        return Do(op + options if any(options) else op)

    @staticmethod
    def add(key: Key, by: int = 1) -> "Do":
        """Add to a decimal integer; the result is the sum."""
        return Do(calls.add(key, by).op)

    @staticmethod
    def delete(key: Key) -> "Do":
        """Delete a key; the result is 1, or 0 if it was absent."""
        return Do(("delete", as_bytes(key)))

    @staticmethod
    def delete_range(start: Key, end: Key = b"") -> "Do":
        """Delete the keys from `start` to before `end`; the result is their number."""
        return Do(("delete_range", as_bytes(start), as_bytes(end)))

    @staticmethod
    def delete_prefix(prefix: Key) -> "Do":
        """Delete the keys with a prefix; the result is their number."""
        return Do.delete_range(*_range_of(prefix))

    @staticmethod
    def copy(prefix: Key, to: Key, *, move: bool = False) -> "Do":
        """Copy or move the keys with a prefix; the result is their number."""
        return Do(calls.copy(prefix, to, move).op)

    @staticmethod
    def grant(lease: int, ttl: float) -> "Do":
        """Grant a lease with this id, which should be random; the result is its TTL in seconds."""
        return Do(calls.grant(lease, ttl).op, lambda response: response[0] / 1_000)

    @staticmethod
    def revoke(lease: HasId | int) -> "Do":
        """End a lease; the result is the number of its keys."""
        return Do(calls.revoke(lease).op)

    @staticmethod
    def get(key: Key, *, revision: int | None = None) -> "Do":
        """Read a key, after the operations before this one; the result is an `Item` or None."""
        return Do(*calls.get(key, calls.LINEARIZABLE, revision)[:2])

    @staticmethod
    def list(prefix: Key | None = None, **options: Unpack[PageOptions]) -> "Do":
        """Read keys with the options of `Client.page`; the result is a `Page`."""
        return Do(*calls.page(prefix, calls.LINEARIZABLE, options)[:2])

    @staticmethod
    def txn(
        when: Iterable[Compare] = (), then: Iterable["Do"] = (), otherwise: Iterable["Do"] = ()
    ) -> "Do":
        """Nest a transaction; the result is an `Outcome`. Its compares see the store as it was
        before the outermost one."""
        compares = tuple(x for each in _listed(when, Compare, "when") for x in each._parts())
        branches = _listed(then, Do, "then"), _listed(otherwise, Do, "otherwise")

        def read(response: CallResult) -> Outcome:
            (succeeded, results, *_more), revision, node = response
            pairs = zip(branches[not succeeded], results, strict=True)
            return Outcome(
                succeeded, tuple(do._read((x, revision, node)) for do, x in pairs), revision
            )

        return Do(("txn", Txn(compares, *[tuple(do._op for do in ops) for ops in branches])), read)


def _listed(given: Any, kind: type, name: str) -> tuple[Any, ...]:
    found = tuple(given) if isinstance(given, Iterable) else (None,)
    if not all(isinstance(each, kind) for each in found):
        example = 'Do.put("a", "1")' if kind is Do else 'If.value("a") == "1"'
        raise TypeError(f"`{name}` must be a list such as [{example}]")
    return found


def transact(do: Do, consistency: str = calls.LINEARIZABLE) -> CallSpec[Outcome]:
    """The call for what `Do.txn` has made. Without writes it is a read, which needs no log
    entry."""
    traits = classify_txn(do._op[1])
    body = pack_txn(do._op[1])

    def read(response: CallResult) -> Outcome:
        outcome: Outcome = do._read((response[0], response[0][2], response[2]))
        return outcome

    if not traits.writes:
        return CallSpec(("read", body, calls.serializable_flag(consistency)), read)
    return CallSpec(("txn", body), read, kind=_kind_of(traits))


def _kind_of(traits: WriteFlags) -> str:
    return ALONE if traits.must_be_alone else PUTS if traits.needs_space else WRITES


def request(op: str, timeout: float | None, kwargs: dict[str, Any]) -> CallSpec[results.Response]:
    """The call for any operation. Its `body` may be a `Txn`."""
    body = kwargs.get("body")
    if isinstance(body, Txn):
        kwargs["body"] = pack_txn(body)
    sent, _read, only, kind, wait_us, _timeout = calls.execute(op, (), kwargs)
    if op == "txn" and isinstance(body, Txn):
        kind = _kind_of(classify_txn(body))
    return CallSpec(sent, _whole, only, kind, wait_us, timeout)


def _whole(response: CallResult) -> results.Response:
    return results.Response(response[0], response[1])


def generate_lease_id(rng: Random) -> int:
    """Return an id for a new lease."""
    return rng.randint(1, MAX_LEASE_ID)


def put(
    key: Key,
    value: Key,
    expected: int | None,
    lease: HasId | int | None,
    ttl: float | None,
    keep_lease: bool,
    rng: Random,
) -> CallSpec[Written]:
    """A put with any of its options. With `ttl` it is a transaction that grants a lease."""
    plain = calls.put(key, value, expected)
    if not lease and ttl is None and not keep_lease:
        return plain
    if bool(lease) + (ttl is not None) + bool(keep_lease) > 1:
        raise Invalid(Code.BAD_REQUEST, "give only one of `lease`, `ttl` and `keep_lease`")
    if ttl is None:
        return plain._replace(op=(*plain.op[:3], expected, lease_id(lease or 0), keep_lease))
    lease = generate_lease_id(rng)
    both = transact(Do.txn(then=[Do.grant(lease, ttl), Do((*plain.op[:3], expected, lease))]))
    return CallSpec(
        both.op, lambda response: Written(response[1], response[0][2], response[2]), kind=PUTS
    )


def replace(key: Key, item: Item | None, value: Key | None, lease: int) -> CallSpec[Written | None]:
    """Put or delete a key if it still is `item`. The result is None if it is not."""
    do = Do.delete(key) if value is None else Do.put(key, value, lease=lease)
    request = transact(Do.txn([If.revision(key) == (item.key_revision if item else 0)], [do]))

    def read(response: Any) -> Written | None:
        outcome = request.parse(response)
        return Written(response[1], outcome.revision, response[2]) if outcome else None

    return CallSpec(request.op, read, kind=request.kind)


def revert(changed: list[Difference], done: int) -> tuple[CallSpec[Outcome], int]:
    """Return a transaction that undoes the changes after the first `done`, as many as fit, and
    their number. It fails if one of their keys has changed again."""
    when = []
    then = []
    for old, new in take_within_size(
        _REVERT_BYTES, changed[done : done + MAX_TXN_LIST_LENGTH], _bytes_of
    ):
        key = _key_of((old, new))
        when.append(If.revision(key) == (new.key_revision if new else 0))
        then.append(Do.put(key, old.value) if old else Do.delete(key))
    return transact(Do.txn(when, then)), len(then)


def _key_of(pair: Difference) -> bytes:
    return next(item.key for item in pair if item)


def _bytes_of(pair: Difference) -> int:
    return 2 * len(_key_of(pair)) + len((pair[0] and pair[0].value) or b"")
