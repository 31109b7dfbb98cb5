"""Translate a checked TxnRequest to dkv's transaction, and its outcome back.

Every range is a `list`, because the node can end a list early but must drop the whole answer if
gets do not fit. `prev_kv` adds no operation: the port reads those pairs afterwards, as of the
revision before.
"""

from collections.abc import Iterator
from operator import eq, gt, lt, ne
from typing import Any

from dkv.errors import Code, Rejected, RequestError
from dkv.etcd.call import Call, Message
from dkv.etcd.errors import INVALID_ARGUMENT, UNAVAILABLE, EtcdError
from dkv.etcd.services.ranges import RangeRead, bounds_of, key_bytes_max, pairs_before
from dkv.etcd.services.validation import DUPLICATE_KEY, KEY_NOT_FOUND, invalid
from dkv.limits import MAX_TXN_DEPTH, MAX_TXN_KEYS, MAX_TXN_PARTS, MAX_TXN_READ_BYTES, MIB
from dkv.protocol.ops import operation
from dkv.protocol.schema import RawOp
from dkv.protocol.txn import Txn, classify_txn

# By the numbers of etcd's enums: dkv's target and etcd's field; dkv's relation and its meaning.
_TARGETS = (
    ("version", "version"),
    ("created", "create_revision"),
    ("revision", "mod_revision"),
    ("value", "value"),
    ("lease", "lease"),
)
_RELATIONS = ("=", eq), (">", gt), ("<", lt), ("!=", ne)


class TxnTooLarge(EtcdError):
    """A transaction exceeds a limit that etcd does not have. Nothing was done."""

    def __init__(self) -> None:
        super().__init__(
            INVALID_ARGUMENT,
            f"etcdserver: txn exceeds dkv's limits: {MAX_TXN_DEPTH} levels, {MAX_TXN_PARTS} "
            f"operations in all branches, {MAX_TXN_KEYS} keys that it changes or compares by "
            f"range, and {MAX_TXN_READ_BYTES // MIB} MiB of values that it compares or keeps; "
            "split it",
        )


def put_arguments(request: Message) -> dict[str, Any]:
    """Return the arguments of dkv's `put`. A put without options is the cheapest for the nodes."""
    arguments = {"key": request["key"], "value": request.get("value", b"")}
    if request.get("lease"):
        arguments["lease"] = request["lease"]
    if request.get("ignore_lease"):
        arguments["keep_lease"] = True
    if request.get("ignore_value"):
        arguments["keep_value"] = True
    return arguments


def unanswered(error: RequestError | EtcdError) -> EtcdError:
    """Return the error for a failure after a write. It must not sound as if nothing was done."""
    if isinstance(error, EtcdError) and "dkv's limit" in error.message:
        reason = error.message.removeprefix("etcdserver: ")
        return EtcdError(error.code, f"etcdserver: the write was done, but {reason}")
    return EtcdError(UNAVAILABLE, "etcdserver: request timed out")


async def execute(call: Call, request: Message) -> tuple[Message, int]:
    """Return the TxnResponse with an empty header, and the store's revision after it."""
    longest = key_bytes_max(call)
    body = _translate(request, longest)
    try:
        if classify_txn(body).writes:
            answer = await call.ask("txn", body=body)
        else:
            answer = await call.ask("read", body=body, serializable=_is_serializable(request))
    except Rejected as error:
        if error.code == Code.TXN_TOO_LARGE:
            raise TxnTooLarge from error
        if error.code == Code.CONDITION_FAILED:
            raise invalid(KEY_NOT_FOUND) from error
        if error.code == Code.INVALID:
            raise invalid(DUPLICATE_KEY) from error
        raise
    revision, changes = answer.result[2:4]
    responder = _Responder(call, revision - 1 if changes else revision, revision)
    try:
        return await responder.txn(request, answer.result), revision
    except (RequestError, EtcdError) as error:
        if changes:
            raise unanswered(error) from error
        raise


def _is_serializable(request: Message) -> bool:
    ops = [*request.get("success", ()), *request.get("failure", ())]
    return bool(ops) and all(op.get("request_range", {}).get("serializable") for op in ops)


def _translate(request: Message, longest: int) -> Txn:
    compares = [_compare(each, longest) for each in request.get("compare", ())]
    then, otherwise = (_branch(request.get(x, []), longest) for x in ("success", "failure"))
    return Txn(tuple(compares), tuple(then), tuple(otherwise))


def _compare(compare: Message, longest: int) -> RawOp:
    target, field = _TARGETS[compare.get("target", 0)]
    relation, holds = _RELATIONS[compare.get("result", 0)]
    operand = compare.get(field, b"" if target == "value" else 0)
    bounds = bounds_of(compare, longest)
    if bounds and (target == "value" or operand >= 0):
        return target, relation, operand, *(bounds if compare.get("range_end") else bounds[:1])
    # No key can be there, or the operand is below that of every key: the store does not matter.
    is_true = target != "value" and holds(0, operand)
    return "count", "<", 2 if is_true else 0, compare["key"][:longest]


def _branch(ops: list[Message], longest: int) -> Iterator[RawOp]:
    """Yield one operation for each, except for the deletion of a range in which no key can be."""
    for op in ops:
        if put := op.get("request_put"):
            yield operation("put", **put_arguments(put))
        elif read := op.get("request_range"):
            yield operation("list", **RangeRead(read, longest).arguments)
        elif deletion := op.get("request_delete_range"):
            if bounds := bounds_of(deletion, longest):
                is_range = deletion.get("range_end")
                yield ("delete_range", *bounds) if is_range else ("delete", bounds[0])
        else:
            yield "txn", _translate(op["request_txn"], longest)


class _Responder:
    """Makes the responses of a transaction in their order. Their headers have the revision `before`
    up to the first change, and `after` from there on."""

    def __init__(self, call: Call, before: int, after: int) -> None:
        self._call = call
        self._revision = before
        self._after = after
        self._longest = key_bytes_max(call)
        self._deletions: list[tuple[bytes, bytes]] = []  # the bounds of those so far

    async def txn(self, request: Message, outcome: tuple[Any, ...]) -> Message:
        succeeded = outcome[0]
        results = iter(outcome[1])
        responses = []
        for op in request.get("success" if succeeded else "failure", ()):
            if put := op.get("request_put"):
                next(results)
                responses.append({"response_put": await self._put(put)})
            elif read := op.get("request_range"):
                responses.append({"response_range": await self._range(read, next(results))})
            elif deletion := op.get("request_delete_range"):
                responses.append({"response_delete_range": await self._delete(deletion, results)})
            else:
                responses.append({"response_txn": await self.txn(op["request_txn"], next(results))})
        return {"header": {}, "succeeded": succeeded, "responses": responses}

    async def _put(self, request: Message) -> Message:
        self._revision = self._after
        response: Message = {"header": {"revision": self._revision}}
        if request.get("prev_kv"):
            for pair in await pairs_before(self._call, request, self._after):
                response["prev_kv"] = pair
        return response

    async def _range(self, request: Message, page: tuple[Any, ...]) -> Message:
        response = await RangeRead(request, self._longest).finish(self._call, page)
        return response | {"header": {"revision": self._revision}}

    async def _delete(self, request: Message, results: Iterator[Any]) -> Message:
        bounds = bounds_of(request, self._longest)
        deleted = next(results) if bounds else 0
        pairs = []
        if bounds and deleted:
            self._revision = self._after
            if request.get("prev_kv"):
                pairs = await pairs_before(self._call, request, self._after)
                for start, end in self._deletions if len(pairs) > deleted else ():
                    pairs = [x for x in pairs if x["key"] < start or b"" < end <= x["key"]]
            self._deletions.append(bounds)
        return {"header": {"revision": self._revision}, "deleted": deleted, "prev_kvs": pairs}
