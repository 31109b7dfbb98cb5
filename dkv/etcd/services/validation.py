"""What the KV service refuses before it asks the node, in the order in which etcd checks it.

Clients recognise an error by its exact message. Only where dkv has a limit that etcd lacks, the
message is dkv's own.
"""

from bisect import bisect_left

from dkv.etcd.call import Message
from dkv.etcd.errors import INVALID_ARGUMENT, NOT_FOUND, EtcdError
from dkv.etcd.services.ranges import SORT_ORDERS, SORT_TARGETS
from dkv.limits import KIB, MAX_LEASE_ID, MAX_TXN_LIST_LENGTH

KEY_NOT_FOUND = "key not found"
DUPLICATE_KEY = "duplicate key given in txn request"
_PUT_BYTES = 1_536 * KIB  # etcd's limit, which counts the key, too
_COMPARE_TARGETS = range(5)
_COMPARE_RESULTS = range(4)
# The keys that operations may put, and the `key` and `range_end` of their deletions.
_Writes = tuple[set[bytes], list[tuple[bytes, bytes]]]


def invalid(message: str) -> EtcdError:
    return EtcdError(INVALID_ARGUMENT, f"etcdserver: {message}")


def check_key(request: Message) -> None:
    if not request.get("key"):
        raise invalid("key is not provided")


def check_range(request: Message) -> None:
    check_key(request)
    order = request.get("sort_order", 0)
    target = request.get("sort_target", 0)
    if order not in SORT_ORDERS or target not in SORT_TARGETS:
        raise invalid("invalid sort option")


def check_put(request: Message, limits: dict[str, int]) -> None:
    """`limits` are the cluster's, as `members` tells them."""
    check_key(request)
    key = request["key"]
    value = request.get("value", b"")
    lease = request.get("lease", 0)
    if value and request.get("ignore_value"):
        raise invalid("value is provided")
    if lease and request.get("ignore_lease"):
        raise invalid("lease is provided")
    most = limits["value_bytes_max"]
    if len(value) > most or len(key) + len(value) > max(most, _PUT_BYTES):
        raise invalid("request is too large")
    if len(key) > limits["key_bytes_max"]:
        raise invalid(f"key is too long: dkv's limit is {limits['key_bytes_max']} bytes")
    check_lease(lease)


def check_lease(lease: int, least: int = 0) -> None:
    """Refuse an id that no lease can have."""
    if not least <= lease <= MAX_LEASE_ID:
        raise EtcdError(NOT_FOUND, "etcdserver: requested lease not found")


def check_txn(request: Message, limits: dict[str, int]) -> None:
    """Check both branches, whichever will be taken."""
    _check_parts(request, limits, MAX_TXN_LIST_LENGTH)
    _writes_of_txn(request)


def _check_parts(request: Message, limits: dict[str, int], room: int) -> None:
    compares, then, otherwise = (request.get(x, []) for x in ("compare", "success", "failure"))
    room -= max(len(compares), len(then), len(otherwise))
    if room < 0:
        raise invalid("too many operations in txn request")
    for compare in compares:
        check_key(compare)
        target = compare.get("target", 0)
        result = compare.get("result", 0)
        if target not in _COMPARE_TARGETS or result not in _COMPARE_RESULTS:
            raise invalid("a compare has an unknown target or result")
    for op in (*then, *otherwise):
        if "request_put" in op:
            check_put(op["request_put"], limits)
        elif "request_range" in op:
            check_range(op["request_range"])
        elif "request_delete_range" in op:
            check_key(op["request_delete_range"])
        elif "request_txn" in op:
            _check_parts(op["request_txn"], limits, room)
        else:
            raise invalid(KEY_NOT_FOUND)


def _writes_of_txn(request: Message) -> _Writes:
    """Only one branch is taken, so the two may write the same keys."""
    then, otherwise = (_writes_of_branch(request.get(x, [])) for x in ("success", "failure"))
    return then[0] | otherwise[0], then[1] + otherwise[1]


def _writes_of_branch(ops: list[Message]) -> _Writes:
    """Raises `EtcdError` if one operation may put a key that another one puts or deletes."""
    puts: set[bytes] = set()
    deletions: list[tuple[bytes, bytes]] = []
    for op in ops:
        own: _Writes
        if put := op.get("request_put"):
            own = {put["key"]}, []
        elif deletion := op.get("request_delete_range"):
            own = set(), [(deletion["key"], deletion.get("range_end", b""))]
        elif nested := op.get("request_txn"):
            own = _writes_of_txn(nested)
        else:
            continue
        if puts & own[0] or _deletes_any(deletions, own[0]) or _deletes_any(own[1], puts):
            raise invalid(DUPLICATE_KEY)
        puts |= own[0]
        deletions += own[1]
    return puts, deletions


def _deletes_any(deletions: list[tuple[bytes, bytes]], keys: set[bytes]) -> bool:
    ordered = sorted(keys) if deletions else []
    for start, end in deletions:
        place = bisect_left(ordered, start)
        if place < len(ordered) and (end == b"\0" or ordered[place] < (end or start + b"\0")):
            return True
    return False
