"""etcd's KV service: Range, Put, DeleteRange, Txn and Compact.

Writes go through the client's session, so each is executed once although the client repeats it
after a change of leader. Every read is made as the caller, within the keys that the call names.
"""

from dkv.errors import Compacted, ConditionFailed, RequestError
from dkv.etcd.call import Call, Message
from dkv.etcd.errors import OUT_OF_RANGE, EtcdError
from dkv.etcd.services.ranges import RangeRead, bounds_of, key_bytes_max, pair_of, pairs_before
from dkv.etcd.services.txn import TxnTooLarge, execute, put_arguments, unanswered
from dkv.etcd.services.validation import (
    KEY_NOT_FOUND,
    check_key,
    check_put,
    check_range,
    check_txn,
    invalid,
)
from dkv.limits import MAX_TXN_KEYS

_GET_FIELDS = frozenset(("key", "limit", "serializable"))  # of a range that dkv's `get` can answer
_RANGE_TRIES = 3
_MOD = 2  # as the target of a compare


async def range_(call: Call, request: Message) -> Message:
    check_range(request)
    key = request["key"]
    serializable = request.get("serializable")
    longest = key_bytes_max(call)
    if request.keys() <= _GET_FIELDS and len(key) <= longest:
        answer = await call.ask("get", key=key, serializable=serializable)
        pairs = [pair_of((key, *answer.result))] if answer.result else []
        return {"header": call.header(answer.revision), "kvs": pairs, "count": len(pairs)}
    read = RangeRead(request, longest)
    is_old = read.arguments["revision"] > 0
    tries = 1
    while True:
        try:
            answer = await call.ask("list", serializable=serializable, **read.arguments)
            response = await read.finish(call, answer.result)
        except Compacted:  # between two pages, unless the caller has named the revision
            if is_old or tries == _RANGE_TRIES:
                raise
            tries += 1
            call.account.resize_response(0)
            continue
        # Clients watch from the header's revision on, so for the present it is that of the pages.
        return response | {"header": call.header(answer.result[4] if is_old else answer.revision)}


async def put(call: Call, request: Message) -> Message:
    check_put(request, call.node.facts["limits"])
    try:
        # The answer's own revision may be that of a later write in the same message.
        revision = (await call.ask("put", **put_arguments(request))).result
    except ConditionFailed as error:
        raise invalid(KEY_NOT_FOUND) from error
    response = {"header": call.header(revision)}
    if request.get("prev_kv"):
        try:
            for pair in await pairs_before(call, request, revision):
                response["prev_kv"] = pair
        except (RequestError, EtcdError) as error:
            raise unanswered(error) from error
    return response


async def delete_range(call: Call, request: Message) -> Message:
    check_key(request)
    try:
        return await _delete_at_once(call, request)
    except TxnTooLarge:
        pass
    try:
        return await _delete_in_parts(call, request)
    except (RequestError, EtcdError) as error:
        raise unanswered(error) from error


async def _delete_at_once(call: Call, request: Message) -> Message:
    """Only a transaction tells the deletion's own revision, and takes one for 4,096 keys."""
    response, revision = await execute(call, {"success": [{"request_delete_range": request}]})
    deletion: Message = response["responses"][0]["response_delete_range"]
    return deletion | {"header": call.header(revision)}


async def _delete_in_parts(call: Call, request: Message) -> Message:
    """Delete a range that is too large for one revision, from its start on."""
    longest = key_bytes_max(call)
    bounds = bounds_of(request, longest)
    assert bounds
    deleted = 0
    pairs = []
    limit = MAX_TXN_KEYS
    while True:
        start, end = bounds
        page = await call.ask("list", start=start, end=end, limit=limit, keys_only=True)
        items, _count, more = page.result[:3]
        stop = items[-1][0] + b"\0" if more and items else end or b"\0"
        is_last = not (more and items)
        del page, items  # they are not charged, and the deletion may have to wait
        try:
            part = await _delete_at_once(call, request | {"key": start, "range_end": stop})
        except TxnTooLarge:  # keys were put since the list
            limit = max(limit // 2, 1)
            continue
        deleted += part["deleted"]
        pairs += part["prev_kvs"]
        bounds = None if is_last else bounds_of(request | {"key": stop}, longest)
        if not bounds:
            return part | {"deleted": deleted, "prev_kvs": pairs}


async def txn(call: Call, request: Message) -> Message:
    check_txn(request, call.node.facts["limits"])
    if response := await _compare_and_swap(call, request):
        return response
    response, revision = await execute(call, request)
    return response | {"header": call.header(revision)}


async def _compare_and_swap(call: Call, request: Message) -> Message | None:
    """Try "if the key is at this revision, put or delete it, else read it" as one plain write.
    Returns None, and has changed nothing, if the request is another one or its compare fails.

    Nearly all writes of Kubernetes have this shape. A transaction with a read must be alone in its
    message, which costs the nodes three times as much."""
    compares = request.get("compare", ())
    then = request.get("success", ())
    if len(compares) != 1 or len(then) != 1:
        return None
    compare = compares[0]
    op = then[0]
    key = compare["key"]
    expected = compare.get("mod_revision", 0)
    if compare.get("target") != _MOD or compare.get("result") or compare.get("range_end"):
        return None
    if expected < 0 or request.get("failure", []) not in ([], [{"request_range": {"key": key}}]):
        return None
    write = op.get("request_put") or op.get("request_delete_range")
    if not write or write["key"] != key or not write.keys() <= {"key", "value", "lease"}:
        return None
    try:
        if "request_put" in op:
            revision = (await call.ask("put", expected=expected, **put_arguments(write))).result
            done: Message = {"response_put": {"header": {"revision": revision}}}
        elif expected and len(key) <= key_bytes_max(call):
            revision = (await call.ask("delete", key=key, expected=expected)).result
            done = {"response_delete_range": {"header": {"revision": revision}, "deleted": 1}}
        else:
            return None
    except ConditionFailed:
        return None
    return {"header": call.header(revision), "succeeded": True, "responses": [done]}


async def compact(call: Call, request: Message) -> Message:
    """`physical` changes nothing: each node deletes the old versions when it has time."""
    revision = request.get("revision", 0)
    # dkv accepts a revision that is compacted already. With 0 it only tells where history begins.
    compacted = (await call.ask("compact", revision=0)).result[0]
    if revision < 0 or 0 < compacted >= revision:
        raise EtcdError(OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted")
    return {"header": call.header((await call.ask("compact", revision=revision)).revision)}
