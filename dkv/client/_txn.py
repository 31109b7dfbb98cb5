"""Build transactions: `If` creates their conditions, and `Do` their operations.

For example:

    kv.txn(
        when=[If.value("a") == "1", If.absent("b")],
        then=[Do.put("a", "2"), Do.get("c")],
        otherwise=[Do.get("a")],
    )

The functions at the end serve the client methods that may need a transaction.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from random import Random
from typing import Any, NamedTuple, NoReturn, Unpack

from msgspec.structs import replace

from dkv._errors import Code, Invalid
from dkv._limits import (
    INT_MAX,
    MAX_LEASE_ID,
    MAX_TXN_DEPTH,
    MAX_TXN_LIST_LENGTH,
    MS,
)
from dkv._packing import unpack
from dkv._protocol import ops
from dkv._protocol.ranges import end_of_prefix, sequential_key
from dkv._protocol.results import BranchResult, Item, TakeResult, TxnResult
from dkv._protocol.txn import TARGETS, TxnBody, TxnCompare, WriteFlags, classify_txn, pack_txn
from dkv.client._engine import calls
from dkv.client._engine.calls import OMITTED, CallSpec, HasId, Key, as_bytes, encode, lease_id
from dkv.client._engine.grouping import PUTS, UNBATCHED, WRITES, CallResult
from dkv.client._engine.page_options import PageOptions
from dkv.client._results import Deleted, Outcome, Page, Response, Written


class Compare:
    """A condition of a transaction. Create it with `If`."""

    def __init__(self, compare: TxnCompare) -> None:
        self._compare = compare

    def _parts(self) -> tuple[TxnCompare, ...]:
        """Return the protocol-level comparisons, all of which must hold."""
        return (self._compare,)

    def __repr__(self) -> str:
        return " and ".join(f"Compare{part.to_wire()}" for part in self._parts())

    def __bool__(self) -> NoReturn:
        raise TypeError(
            "a transaction condition cannot be used as a boolean; pass `txn` a list of conditions "
            "instead of using `and` or `a < x < b`, and write `if permit.remaining` instead of "
            "`if permit.held`"
        )


class AllOf(Compare):
    """Several conditions as one, for a recipe whose `held` needs more than one comparison."""

    def __init__(self, *conditions: Compare) -> None:
        self._conditions = conditions

    def _parts(self) -> tuple[TxnCompare, ...]:
        return tuple(part for condition in self._conditions for part in condition._parts())


class _Target:
    """A property of a key or key range. `==`, `!=`, `<` and `>` turn it into a `Compare`."""

    def __init__(self, name: str, key: bytes, end: bytes | None = None) -> None:
        self._name = name
        self._key = key
        self._end = end

    def _compare(self, relation: str, operand: Any) -> Compare:
        takes_bytes = TARGETS[self._name].operand_type is bytes
        # A lease object stands for its id.
        operand = as_bytes(operand) if takes_bytes else getattr(operand, "id", operand)
        if not takes_bytes and not isinstance(operand, int):
            raise TypeError(
                f"`If.{self._name}` must be compared with an int, which is 0 for a missing key, "
                f"not with a value of type {type(operand).__name__}"
            )
        return Compare(TxnCompare(self._name, relation, operand, self._key, self._end))

    def __eq__(self, operand: object) -> Compare:  # type: ignore[override]
        return self._compare("=", operand)

    def __ne__(self, operand: object) -> Compare:  # type: ignore[override]
        return self._compare("!=", operand)

    def __lt__(self, operand: Key | int) -> Compare:
        return self._compare("<", operand)

    def __gt__(self, operand: Key | int) -> Compare:
        return self._compare(">", operand)

    def __le__(self, _operand: object) -> NoReturn:
        raise TypeError(
            "transaction conditions support only ==, !=, < and >; for example, write `< 4` "
            "instead of `<= 3`"
        )

    __ge__ = __le__


class _AllKeys(NamedTuple):
    """The properties that can be compared for every key under a prefix."""

    value: _Target
    version: _Target
    create_revision: _Target
    mod_revision: _Target
    lease: _Target


def _prefix_target(name: str, prefix: Key) -> _Target:
    start = as_bytes(prefix)
    return _Target(name, start, end_of_prefix(start))


class If:
    """Creates transaction conditions, such as `If.mod_revision("a") < 9`.

    Most methods return a property, which `==`, `!=`, `<` or `>` turns into a `Compare`. All numeric
    properties of a missing key are 0.
    """

    @staticmethod
    def value(key: Key) -> _Target:
        """Compare a key's value bytewise. For a missing key every comparison fails, even `!=`.

        Args:
            key: The key.

        Returns:
            A property to compare with text or bytes.
        """
        return _Target("value", as_bytes(key))

    @staticmethod
    def version(key: Key) -> _Target:
        """Compare the number of puts since a key was created.

        Args:
            key: The key.

        Returns:
            A property to compare with an integer.
        """
        return _Target("version", as_bytes(key))

    @staticmethod
    def create_revision(key: Key) -> _Target:
        """Compare the revision at which a key was created.

        Args:
            key: The key.

        Returns:
            A property to compare with a revision.
        """
        return _Target("create_revision", as_bytes(key))

    @staticmethod
    def mod_revision(key: Key) -> _Target:
        """Compare the revision of a key's last put.

        Args:
            key: The key.

        Returns:
            A property to compare with a revision.
        """
        return _Target("mod_revision", as_bytes(key))

    @staticmethod
    def lease(key: Key) -> _Target:
        """Compare the lease that a key is attached to.

        Args:
            key: The key.

        Returns:
            A property to compare with a lease, a lease id, or 0 for no lease.
        """
        return _Target("lease", as_bytes(key))

    @staticmethod
    def exists(key: Key) -> Compare:
        """Require that a key exists.

        Args:
            key: The key.

        Returns:
            The condition.
        """
        return If.version(key) > 0

    @staticmethod
    def absent(key: Key) -> Compare:
        """Require that a key does not exist.

        Args:
            key: The key.

        Returns:
            The condition.
        """
        return If.version(key) == 0

    @staticmethod
    def count(prefix: Key) -> _Target:
        """Compare the number of keys under a prefix.

        Args:
            prefix: The prefix.

        Returns:
            A property to compare with an integer.
        """
        return _prefix_target("count", prefix)

    @staticmethod
    def all(prefix: Key) -> _AllKeys:
        """Compare every key under a prefix, as in `If.all("jobs/").mod_revision < 9`.

        Args:
            prefix: The prefix. If it has no keys, it compares like one missing key.

        Returns:
            The properties `value`, `version`, `create_revision`, `mod_revision` and `lease`.
        """
        return _AllKeys(**{name: _prefix_target(name, prefix) for name in _AllKeys._fields})


class Do:
    """An operation of a transaction. Its result appears in `Outcome.results`."""

    def __init__(
        self,
        op: ops.Operation | TxnBody,
        parse: Callable[[CallResult], Any] = calls.raw_result,
        copies: Sequence[ops.Copy] = (),
    ) -> None:
        self._op = op
        self._parse = parse
        self._copies = copies  # Those in `op`, which the client checks before it sends them.

    def __repr__(self) -> str:
        return f"Do({self._op})" if isinstance(self._op, TxnBody) else f"Do{self._op.to_wire()}"

    @staticmethod
    def put(
        key: Key,
        value: Key | None,
        *,
        lease: HasId | int = 0,
        ignore_lease: bool = False,
        sequential: bool = False,
        suffix: Key = b"",
    ) -> Do:
        """Set a key.

        Args:
            key: The key.
            value: The new value, or None to keep the current value.
            lease: The lease or lease id to attach the key to.
            ignore_lease: Keep the key attached to its current lease.
            sequential: Append the revision and the change's index within it to the key. Such keys
                are unique, and sort in the order of their creation.
            suffix: With `sequential`, what to append after that. A random suffix makes the key
                unique across clusters, so that it cannot collide with an imported key. If the key
                exists, the transaction raises `ConditionFailed`.

        Returns:
            An operation whose result is a `Written`.
        """
        op = ops.Put(
            key=as_bytes(key),
            value=b"" if value is None else as_bytes(value),
            lease=lease_id(lease),
            ignore_lease=ignore_lease or False,
            ignore_value=value is None,
            sequential=sequential or False,
            suffix=as_bytes(suffix),
        )
        return Do(op, lambda response: Written(response.revision, response.node))

    @staticmethod
    def add(key: Key, by: int = 1) -> Do:
        """Add to a counter that is stored as a decimal integer.

        Args:
            key: The counter's key. A missing key counts as 0.
            by: The amount to add, which may be negative.

        Returns:
            An operation whose result is the new value.
        """
        return Do(ops.Add(as_bytes(key), by))

    @staticmethod
    def delete(key: Key) -> Do:
        """Delete a key.

        Args:
            key: The key.

        Returns:
            An operation whose result is a `Deleted`.
        """
        return Do(ops.Delete(as_bytes(key)), _parse_deleted)

    @staticmethod
    def delete_range(start: Key, end: Key = OMITTED) -> Do:
        """Delete a range of keys.

        Args:
            start: The first key of the range.
            end: The exclusive end of the range, which is required. `b""` means no upper bound.

        Returns:
            An operation whose result is the number of deleted keys.
        """
        return Do(calls.delete_range(start, end))

    @staticmethod
    def delete_prefix(prefix: Key) -> Do:
        """Delete the keys under a prefix.

        Args:
            prefix: The prefix. For all keys, pass `RawPrefix("")`.

        Returns:
            An operation whose result is the number of deleted keys.

        Raises:
            Invalid: `prefix` is empty.
        """
        return Do.delete_range(*calls.range_to_delete(prefix))

    @staticmethod
    def copy(prefix: Key, to: Key, *, move: bool = False) -> Do:
        """Copy or move the keys under a prefix, overwriting existing keys.

        A transaction cannot skip keys. So `txn` first reads them, and raises `ConditionFailed` if
        `Client.copy` would skip or refuse any.

        Args:
            prefix: The source prefix, such as "config/", or a `RawPrefix`.
            to: The destination prefix, likewise.
            move: Delete the source keys. Moved keys keep their leases.

        Returns:
            An operation whose result is the number of keys.

        Raises:
            Invalid: A prefix is a bare name, such as "config".
        """
        op = ops.Copy(calls.as_prefix(prefix), calls.as_prefix(to), move)
        return Do(op, copies=[op])

    @staticmethod
    def lease_grant(lease: int, ttl: float) -> Do:
        """Grant a lease.

        Args:
            lease: The id for the new lease. Choose it at random.
            ttl: The time to live, in seconds.

        Returns:
            An operation whose result is the granted TTL, in seconds.

        Raises:
            Invalid: `ttl` is out of range.
        """
        return Do(ops.LeaseGrant(lease, calls.ttl_ms(ttl)), calls.parse_ttl)

    @staticmethod
    def lease_revoke(lease: HasId | int) -> Do:
        """Revoke a lease and delete its keys.

        Args:
            lease: The lease or its id.

        Returns:
            An operation whose result is the number of deleted keys.
        """
        return Do(ops.LeaseRevoke(lease_id(lease)))

    @staticmethod
    def get(key: Key, *, revision: int | None = None) -> Do:
        """Read a key. The read sees the writes of earlier operations in the transaction.

        Args:
            key: The key.
            revision: Read as of this revision instead.

        Returns:
            An operation whose result is an `Item`, or None if the key does not exist.
        """
        op = ops.Get(as_bytes(key), revision=revision or 0)
        return Do(op, partial(calls.parse_item, op.key))

    @staticmethod
    def list(prefix: Key | None = None, **options: Unpack[PageOptions]) -> Do:
        """Read the first page of the keys under a prefix or in a range.

        Args:
            prefix: The prefix.
            **options: The keyword arguments of `Client.page`, except `token` and `consistency`.

        Returns:
            An operation whose result is a `Page`.

        Raises:
            Invalid: `prefix` is combined with `start` or `end`.
        """
        call = calls.page(prefix, calls.LINEARIZABLE, options)

        def parse(response: CallResult) -> Page:
            # The response has the transaction's revision, even if the page was read at another.
            revision = options.get("revision") or response.revision
            return replace(call.parse(response), store_revision=revision)

        return Do(ops.List.from_wire(call.op), parse)

    @staticmethod
    def txn(
        when: Iterable[Compare] = (), then: Iterable[Do] = (), otherwise: Iterable[Do] = ()
    ) -> Do:
        """Nest a transaction. Its conditions see the store from before the outermost transaction.

        Args:
            when: The conditions, built with `If`.
            then: The operations to execute if all conditions hold, built with `Do`.
            otherwise: The operations to execute if any condition fails.

        Returns:
            An operation whose result is an `Outcome`.

        Raises:
            TypeError: An argument is not an iterable of the right type.
        """
        conditions = _validate_list(when, Compare, "when")
        then = _validate_list(then, Do, "then")
        otherwise = _validate_list(otherwise, Do, "otherwise")

        def parse(response: CallResult) -> Outcome:
            executed = BranchResult.from_wire(response.result)
            branch = then if executed.succeeded else otherwise
            results = []
            change = response.first_change
            for step, result in zip(branch, executed.results, strict=True):
                part = CallResult(result, response.revision, response.node, change)
                results.append(step._parse(part))
                change += _count_changes(step._op, result)
            return Outcome(executed.succeeded, tuple(results), response.revision)

        body = TxnBody(
            compares=tuple(part for condition in conditions for part in condition._parts()),
            then=tuple(step._op for step in then),
            otherwise=tuple(step._op for step in otherwise),
        )
        return Do(body, parse, [op for step in then + otherwise for op in step._copies])


def take(op: ops.Take) -> Do:
    """Wrap the protocol's `take` for a transaction.

    Args:
        op: The operation.

    Returns:
        An operation whose result is a `TakeResult`.
    """
    return Do(op, lambda response: TakeResult.from_wire(response.result))


def put_sequential(prefix: bytes, value: bytes, suffix: bytes = b"") -> Do:
    """Create a key as `Do.put` does with `sequential`, and find out its name.

    Args:
        prefix: What precedes the key's number.
        value: The value.
        suffix: What follows the number.

    Returns:
        An operation whose result is the new key.
    """

    def parse(response: CallResult) -> bytes:
        return sequential_key(prefix, response.revision, response.first_change, suffix)

    return Do(ops.Put(prefix, value, sequential=True, suffix=suffix), parse)


def map_result(operation: Do, function: Callable[[Any], Any]) -> Do:
    """Change what an operation contributes to `Outcome.results`.

    Args:
        operation: The operation.
        function: Converts its result.

    Returns:
        The same operation, with the converted result.
    """
    return Do(operation._op, lambda result: function(operation._parse(result)), operation._copies)


def pack_transaction(when: Iterable[Compare] = (), then: Iterable[Do] = ()) -> bytes:
    """Encode conditions and operations for another process, since they cannot be pickled.

    Args:
        when: The conditions.
        then: The operations.

    Returns:
        Their wire form.
    """
    body = Do.txn(when, then)._op
    assert isinstance(body, TxnBody)
    _check_depth(body)
    return pack_txn(body)


def unpack_transaction(packed: bytes) -> tuple[list[Compare], list[Do]]:
    """Decode the result of `pack_transaction`, which must come from a trusted process.

    Args:
        packed: That result.

    Returns:
        The conditions and the operations. The results of these are left in their wire form.
    """
    body = _unpack_body(packed)
    then = []
    for op in body.then:
        parts = op.parts() if isinstance(op, TxnBody) else [op]
        then.append(Do(op, copies=[part for part in parts if isinstance(part, ops.Copy)]))
    return list(map(Compare, body.compares)), then


def _unpack_body(packed: bytes) -> TxnBody:
    compares, *branches = unpack(packed, use_list=False)
    then, otherwise = (
        tuple(
            _unpack_body(op.body) if isinstance(op, ops.Txn) else op
            for op in map(ops.from_wire, branch)
        )
        for branch in branches
    )
    return TxnBody(tuple(TxnCompare(*fields) for fields in compares), then, otherwise)


def if_present(key: bytes, *, is_prefix: bool = False) -> _Target:
    """Compare whether a key exists after the transaction's earlier writes (feature level 7).

    Args:
        key: The key.
        is_prefix: Ask whether any key starts with `key`.

    Returns:
        A property to compare with 0 or 1.
    """
    return _prefix_target("present", key) if is_prefix else _Target("present", key)


def _count_changes(op: ops.Operation | TxnBody, result: Any) -> int:
    """Return the number of keys that a part of a transaction has changed, given its raw result."""
    match op:
        case ops.Put() | ops.Add():
            return 1
        case ops.Delete() | ops.DeleteRange() | ops.LeaseRevoke():
            return int(result)
        case ops.Copy():
            return int(result) * (2 if op.move else 1)
        case ops.Take():
            return len(result[0])
        case TxnBody():
            succeeded, results, *_others = result
            return sum(
                map(_count_changes, op.then if succeeded else op.otherwise, results, strict=False)
            )
    return 0


def _parse_deleted(response: CallResult) -> Deleted:
    return Deleted(response.result, response.revision, response.node)


def _validate_list[T](argument: object, element_type: type[T], name: str) -> tuple[T, ...]:
    """Return an iterable argument as a tuple. Raise `TypeError` if it has the wrong type."""
    if isinstance(argument, Iterable):
        elements = tuple(argument)
        if all(isinstance(element, element_type) for element in elements):
            return elements
    example = 'Do.put("a", "1")' if element_type is Do else 'If.value("a") == "1"'
    raise TypeError(f"`{name}` must be a list such as [{example}]")


def transact(transaction: Do, consistency: str = calls.LINEARIZABLE) -> CallSpec[Outcome]:
    """Build the call for a `Do.txn`. A read-only transaction bypasses the Raft log."""
    assert isinstance(transaction._op, TxnBody)
    _check_depth(transaction._op)
    flags = classify_txn(transaction._op)
    body = pack_txn(transaction._op)

    def parse(response: CallResult) -> Outcome:
        # Use the transaction's own revision. The response's may be that of a later write.
        revision = TxnResult.from_wire(response.result).revision
        outcome: Outcome = transaction._parse(CallResult(response.result, revision, response.node))
        return outcome

    if not flags.writes:
        return CallSpec(encode(ops.ReadTxn(body, calls.serializable_flag(consistency))), parse)
    return CallSpec(encode(ops.Txn(body)), parse, kind=_choose_kind(flags))


def _check_depth(body: TxnBody) -> None:
    """Raise `Invalid` for a nesting that nodes reject, before encoding it can exhaust the stack."""
    level = [body]
    for _ in range(MAX_TXN_DEPTH):
        level = [op for txn in level for op in txn.then + txn.otherwise if type(op) is TxnBody]
        if not level:
            return
    message = f"transaction is nested more than {MAX_TXN_DEPTH} levels deep"
    raise Invalid(Code.TXN_TOO_LARGE, message)


def _choose_kind(flags: WriteFlags) -> str:
    """Return the kind of calls with which a transaction may share a message (`grouping.py`)."""
    # If the disk is full, a node rejects a whole message if any write in it needs space. Such
    # writes (PUTS) are therefore batched separately, so that other WRITES, such as `delete`
    # operations, still succeed.
    if flags.must_be_alone:
        return UNBATCHED
    return PUTS if flags.needs_space else WRITES


def execute(op: ops.Operation | TxnBody) -> CallSpec[Response]:
    """Build the call for `Client.execute`."""
    if isinstance(op, TxnBody):
        _check_depth(op)
        kind = _choose_kind(classify_txn(op))
        return CallSpec(encode(ops.Txn(pack_txn(op))), _parse_response, kind=kind)
    if not isinstance(op, ops.Operation):
        raise TypeError(f"`op` must be an operation from dkv.lowlevel.ops, not {type(op).__name__}")
    # With `ignore_value`, the node copies the key's current value, which may
    # be large. Nodes therefore accept such a put only in a message of its own.
    if isinstance(op, ops.Put) and op.ignore_value:
        return CallSpec(op.to_wire(), _parse_response, kind=UNBATCHED)
    wait_us = op.wait_ms * MS if isinstance(op, ops.Watch) else 0
    return CallSpec(op.to_wire(), _parse_response, wait_us=wait_us)


def _parse_response(response: CallResult) -> Response:
    return Response(response.result, response.revision)


def generate_lease_id(rng: Random) -> int:
    """Return a random id for a new lease."""
    return rng.randint(1, MAX_LEASE_ID)


def put(
    key: Key,
    value: Key,
    expected: int,
    lease: HasId | int | None,
    ttl: float | None,
    ignore_lease: bool,
    rng: Random,
) -> CallSpec[Written]:
    """Build the call for `Client.put`. With `ttl`, it is a transaction that also grants a lease."""
    if not lease and ttl is None and not ignore_lease:
        return calls.put(key, value, expected)
    key = as_bytes(key)
    value = as_bytes(value)
    revision = calls.check_expected(expected)
    if bool(lease) + (ttl is not None) + bool(ignore_lease) > 1:
        raise Invalid(Code.BAD_REQUEST, "specify only one of `lease`, `ttl` and `ignore_lease`")
    if ttl is None:
        op = ops.Put(key, value, revision, lease_id(lease or 0), ignore_lease)
        # The arguments after `last_field` are not sent.
        return CallSpec(encode(op, last_field="ignore_lease"), calls.parse_written)
    lease = generate_lease_id(rng)
    call = transact(
        Do.txn(then=[Do.lease_grant(lease, ttl), Do(ops.Put(key, value, revision, lease))])
    )

    def parse(response: CallResult) -> Written:
        return Written(call.parse(response).store_revision, response.node)

    return CallSpec(call.op, parse, kind=call.kind)


def compare_and_swap(
    key: Key, item: Item | None, value: Key | None, lease: int
) -> CallSpec[Written | None]:
    """Build a conditional write, whose result is None if the key has changed.

    Args:
        key: The key.
        item: Its expected state, or None if it must not exist.
        value: The new value, or None to delete the key.
        lease: The lease for the new value, or 0.
    """
    write = Do.delete(key) if value is None else Do.put(key, value, lease=lease)
    call = transact(Do.txn([if_unchanged(key, item)], [write]))

    def parse(response: CallResult) -> Written | None:
        outcome = call.parse(response)
        if not outcome:
            return None
        return Written(outcome.store_revision if outcome.results[0] else 0, response.node)

    return CallSpec(call.op, parse, kind=call.kind)


def if_unchanged(key: Key, item: Item | None) -> Compare:
    """Require that a key is still as it was read. None stands for a missing key."""
    return If.mod_revision(key) == (item.mod_revision if item else 0)


def abort(key: bytes) -> ops.Operation:
    """Return an operation that fails a whole transaction. The caller must be able to write `key`.

    A false condition would only choose the other branch of its own, nested transaction.
    """
    return ops.Delete(key, expected=INT_MAX)


def require_all(compares: Sequence[TxnCompare], failure: ops.Operation) -> list[TxnBody]:
    """Spread any number of comparisons over nested transactions that otherwise run `failure`."""
    return [TxnBody(group, otherwise=(failure,)) for group in _groups(compares)]


def in_groups(operations: Sequence[ops.Operation | TxnBody]) -> TxnBody:
    """Return a transaction of more operations than one branch takes, nested as necessary."""
    while len(operations) > MAX_TXN_LIST_LENGTH:
        operations = [TxnBody(then=group) for group in _groups(operations)]
    return TxnBody(then=tuple(operations))


def _groups[T](parts: Sequence[T]) -> list[tuple[T, ...]]:
    starts = range(0, len(parts), MAX_TXN_LIST_LENGTH)
    return [tuple(parts[start : start + MAX_TXN_LIST_LENGTH]) for start in starts]
