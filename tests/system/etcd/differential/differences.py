"""The permitted differences between dkv and etcd. Each quotes its statement in docs/etcd-api.md.

The stores must stay in the same state even after a call that they treat differently. A call
therefore goes to dkv first, and its outcome decides which kind of rule can apply:

- `REJECTIONS`: dkv rejected a call that etcd might apply. etcd does not get the call.
- `REWRITES`: dkv treats the call as etcd treats another one. etcd gets that call instead.
- `RESPONSES`: both stores got the call, and their outcomes differ in one specific way.

Rules ask etcd, never dkv, about a user's permissions.
"""

from collections.abc import Callable, Iterator
from copy import deepcopy
from itertools import permutations
from typing import Any, NamedTuple

from dkv_services.etcd.errors import INVALID_ARGUMENT
from dkv_services.etcd.proto import etcd_pb2 as pb
from tests.support.etcd.messages import MessageDict
from tests.support.etcd.programs import etcd_version
from tests.system.etcd.auth_helpers import BAD_TOKEN, DENIED, Status
from tests.system.etcd.differential.state import ROOT, Call, Outcome, State
from tests.system.etcd.differential.stores import Store


class Difference(NamedTuple):
    name: str
    statement: str


class Case(NamedTuple):
    """A call that dkv has responded to with `actual`. `state` is from before the call."""

    call: Call
    actual: Outcome
    state: State
    etcd: Store

    def failed_with(self, text: str) -> bool:
        return isinstance(self.actual, Status) and text in self.actual.message

    def etcd_denies(self, op: MessageDict) -> bool:
        """Check the caller's permission for an operation, in a branch that does not run."""
        return self.etcd.send(Call("KV.Txn", {"failure": [op]}, self.call.user)) == DENIED

    def is_foreign_lease(self, lease: int) -> bool:
        user = self.call.user
        return not self.state.is_admin(user) and self.state.lease_owners.get(lease, user) != user


DIFFERENCES: list[Difference] = []
REJECTIONS: dict[Difference, Callable[[Case], bool]] = {}
REWRITES: dict[Difference, Callable[[Case], Call]] = {}
RESPONSES: dict[Difference, Callable[[Case, Outcome], bool]] = {}


def _difference(name: str, statement: str) -> Difference:
    DIFFERENCES.append(Difference(name, statement))
    return DIFFERENCES[-1]


def _rule[Rule](rules: dict[Difference, Rule], statement: str) -> Callable[[Rule], Rule]:
    def register(rule: Rule) -> Rule:
        rules[_difference(rule.__name__, statement)] = rule
        return rule

    return register


def is_earlier_release() -> bool:
    """Return whether the "Differences from earlier 3.5 releases" are permitted."""
    return etcd_version() < (3, 5, 30)


_OP_KINDS = {
    "KV.Range": "request_range",
    "KV.Put": "request_put",
    "KV.DeleteRange": "request_delete_range",
    "KV.Txn": "request_txn",
}


def _find(op: MessageDict, kind: str) -> Iterator[MessageDict]:
    """Yield the requests of one kind in an operation, at any depth and in all branches."""
    if kind in op:
        yield op[kind]
    if txn := op.get("request_txn"):
        for child in txn["success"] + txn["failure"]:
            yield from _find(child, kind)


def _requests(call: Call, kind: str) -> list[MessageDict]:
    return list(_find({_OP_KINDS.get(call.method, ""): call.request}, kind))


# -- Keys and transactions -----------------------------------------------------------------------
@_rule(REWRITES, "With a sort target but no sort order, dkv sorts before it applies the limit")
def sort_before_limit(case: Case) -> Call:
    def is_affected(read: MessageDict) -> bool:
        return bool(read.get("sort_target") and read.get("limit") and not read["sort_order"])

    return _update_reads(case.call, is_affected, sort_order=pb.RangeRequest.ASCEND)


@_rule(REWRITES, "A negative revision means the latest revision, even inside a transaction")
def negative_revision_in_txn(case: Case) -> Call:
    if case.call.method != "KV.Txn":
        return case.call
    return _update_reads(case.call, lambda read: read.get("revision", 0) < 0, revision=0)


def _update_reads(call: Call, is_affected: Callable[[MessageDict], bool], **fields: int) -> Call:
    if any(map(is_affected, _requests(call, "request_range"))):
        call = deepcopy(call)
        for read in filter(is_affected, _requests(call, "request_range")):
            read.update(fields)
    return call


@_rule(RESPONSES, "A `keys_only` read includes each key's lease, which etcd 3.7 omits")
def lease_in_keys_only_read(case: Case, expected: Outcome) -> bool:
    if etcd_version() < (3, 7) or isinstance(case.actual, Status) or isinstance(expected, Status):
        return False
    request = case.call.request
    return _without_leases(request, case.actual) == _without_leases(request, expected)


def _without_leases(request: MessageDict, response: MessageDict) -> MessageDict:
    """Return a copy of a response whose `keys_only` reads, at any depth, have no leases."""
    response = deepcopy(response)
    if request.get("keys_only"):
        for item in response.get("kvs", ()):
            item.pop("lease", None)
    ops = request.get("success" if response.get("succeeded") else "failure", ())
    for op, result in zip(ops, response.get("responses", ()), strict=False):
        for kind, nested_request in zip(result, op.values(), strict=False):
            result[kind] = _without_leases(nested_request, result[kind])
    return response


@_rule(REJECTIONS, "A transaction that both puts and deletes a key is always rejected")
def duplicate_that_etcd_misses(case: Case) -> bool:
    return case.failed_with("duplicate key") and any(
        _is_missed_duplicate(*pair)
        for txn in _requests(case.call, "request_txn")
        for branch in (txn["success"], txn["failure"])
        for pair in permutations(branch, 2)
    )


def _is_missed_duplicate(deleting_op: MessageDict, putting_op: MessageDict) -> bool:
    both_nested = "request_txn" in deleting_op and "request_txn" in putting_op
    for deletion in _find(deleting_op, "request_delete_range"):
        start = deletion["key"]
        end = deletion.get("range_end") or start + b"\0"
        for put in _find(putting_op, "request_put"):
            if start <= put["key"] and (end == b"\0" or (both_nested and put["key"] < end)):
                return True
    return False


@_rule(REJECTIONS, "Only admins can compact manually")
def compaction_needs_admin(case: Case) -> bool:
    is_denied = case.call.method == "KV.Compact" and case.actual == DENIED
    return is_earlier_release() and is_denied and not case.state.is_admin(case.call.user)


# -- Leases --------------------------------------------------------------------------------------
REMAINING_TTL = _difference("remaining_ttl", "can overstate the remaining time by up to 1 second")


def _used_leases(call: Call) -> list[int]:
    if call.method in ("Lease.LeaseGrant", "Lease.LeaseRevoke", "Lease.LeaseKeepAlive"):
        return [call.request["ID"]]
    return [put["lease"] for put in _requests(call, "request_put") if put.get("lease")]


@_rule(REJECTIONS, "A grant or put with a negative lease ID is rejected")
def negative_lease_id(case: Case) -> bool:
    message = "lease ID" if case.call.method == "Lease.LeaseGrant" else "lease not found"
    return case.failed_with(message) and any(lease < 0 for lease in _used_leases(case.call))


@_rule(REJECTIONS, "A lease without keys can be used only by its creator or an admin")
def foreign_empty_lease(case: Case) -> bool:
    is_denied = case.actual == DENIED and case.call.method != "Lease.LeaseGrant"
    return is_denied and any(
        case.is_foreign_lease(lease) and not _keys_of(case, lease)
        for lease in _used_leases(case.call)
    )


@_rule(REJECTIONS, "A user without any write permission cannot create, renew or revoke leases")
def lease_needs_write_permission(case: Case) -> bool:
    call = case.call
    if case.actual != DENIED or not call.method.startswith("Lease.") or not _used_leases(call):
        return False
    return not _may_write(case)


def _may_write(case: Case) -> bool:
    call = case.call
    return case.state.is_admin(call.user) or any(
        permission.get("permType") == pb.Permission.READWRITE
        for role in case.state.user_roles[call.user]
        for permission in case.etcd.clients[ROOT]("Auth.RoleGet", role=role).get("perm", ())
    )


@_rule(REWRITES, "etcd denies these requests if a lease has a key that the user cannot read")
def lease_with_unreadable_keys(case: Case) -> Call:
    """Get etcd's full response, which the next two rules filter."""
    call = case.call
    is_lookup = call.method in ("Lease.LeaseLeases", "Lease.LeaseTimeToLive")
    is_denied = is_lookup and case.etcd.send(call) == DENIED
    return Call(call.method, call.request) if is_denied else call


@_rule(RESPONSES, "`LeaseLeases` omits the leases of other users")
def foreign_leases_hidden(case: Case, expected: Outcome) -> bool:
    if isinstance(expected, Status) or "leases" not in expected:
        return False
    visible = [lease for lease in expected["leases"] if not case.is_foreign_lease(lease["ID"])]
    return case.actual == _with_field(expected, "leases", visible if _may_write(case) else [])


@_rule(RESPONSES, "`LeaseTimeToLive` lists only the readable keys")
def lease_keys_hidden(case: Case, expected: Outcome) -> bool:
    if isinstance(expected, Status) or "keys" not in expected:
        return False
    visible = [key for key in expected["keys"] if not case.etcd_denies(_as_read({"key": key}))]
    return case.actual == _with_field(expected, "keys", visible)


def _with_field(response: MessageDict, name: str, items: list[Any]) -> MessageDict:
    """Replace a repeated field. As in protobuf, an empty field is absent."""
    return {field: value for field, value in (response | {name: items}).items() if value != []}


@_rule(REJECTIONS, "Renewing a lease, or using it in a transaction, takes write permission")
def lease_with_forbidden_keys(case: Case) -> bool:
    is_denied = case.actual == DENIED and case.call.method in ("Lease.LeaseKeepAlive", "KV.Txn")
    if not (is_denied and is_earlier_release()):
        return False
    keys = [key for lease in _used_leases(case.call) for key in _keys_of(case, lease)]
    return any(case.etcd_denies({"request_put": {"key": key}}) for key in keys)


def _keys_of(case: Case, lease: int) -> list[bytes]:
    return case.etcd.clients[ROOT]("Lease.LeaseTimeToLive", ID=lease, keys=True).get("keys", [])


# -- Users and roles -----------------------------------------------------------------------------
@_rule(REJECTIONS, "Permissions are also checked inside nested transactions")
def nested_txn_permissions(case: Case) -> bool:
    if not is_earlier_release():
        return False
    nested = _requests(case.call, "request_txn")[1:]
    return case.actual == DENIED and any(
        case.etcd_denies(op)
        for txn in nested
        for op in _accesses(Call("KV.Txn", txn))
        if not _is_empty(op)
    )


@_rule(REJECTIONS, "Reading an empty range takes permission for its `key`")
def empty_range_denied(case: Case) -> bool:
    return case.actual == DENIED and any(
        _is_empty(op) and _lacks_permission(case, op) for op in _accesses(case.call)
    )


@_rule(
    REWRITES, "Reading an empty range takes permission for its `key`, and deleting it takes none"
)
def empty_range_permitted(case: Case) -> Call:
    call = case.call
    if call.user == ROOT or case.actual in (DENIED, BAD_TOKEN):
        return call
    if not any(_is_empty(op) and case.etcd_denies(op) for op in _accesses(call)):
        return call
    return _as_root_if_keys_are_permitted(case)


def _as_root_if_keys_are_permitted(case: Case) -> Call:
    call = case.call
    is_denied = any(_lacks_permission(case, op) for op in _accesses(call))
    return call if is_denied else Call(call.method, call.request)


def _accesses(call: Call) -> list[MessageDict]:
    """Return a call's reads and writes as operations without leases. Comparisons count as reads."""
    ops = [_as_read(each) for txn in _requests(call, "request_txn") for each in txn["compare"]]
    for kind in "request_range", "request_delete_range":
        ops += [{kind: request} for request in _requests(call, kind)]
    return ops + [{"request_put": {"key": put["key"]}} for put in _requests(call, "request_put")]


def _is_empty(op: MessageDict) -> bool:
    (request,) = op.values()
    return bool(b"\0" < request.get("range_end", b"") <= request["key"])


def _lacks_permission(case: Case, op: MessageDict) -> bool:
    if not _is_empty(op):
        return case.etcd_denies(op)
    return "request_range" in op and case.etcd_denies(_as_read({"key": op["request_range"]["key"]}))


def _as_read(request: MessageDict) -> MessageDict:
    return {"request_range": {"key": request["key"], "range_end": request.get("range_end", b"")}}


@_rule(RESPONSES, "If a request has several errors, dkv may report a different one")
def token_checked_first(case: Case, expected: Outcome) -> bool:
    is_invalid = isinstance(expected, Status) and expected.code == INVALID_ARGUMENT
    valid_call = case.call._replace(method="KV.Range", request={"key": b"a"})
    return is_invalid and case.actual == BAD_TOKEN == case.etcd.send(valid_call)


@_rule(RESPONSES, "The role `root` is shown with permission for all keys")
def root_role_permissions(case: Case, expected: Outcome) -> bool:
    if case.call[:2] != ("Auth.RoleGet", {"role": ROOT}) or isinstance(expected, Status):
        return False
    all_keys = {"permType": pb.Permission.READWRITE, "range_end": b"\0"}
    return case.actual == expected | {"perm": [all_keys]}


@_rule(RESPONSES, "The role `root` always exists, so adding it")
def root_role_added_again(case: Case, expected: Outcome) -> bool:
    exists = isinstance(expected, Status) and "already exists" in expected.message
    is_accepted = not isinstance(case.actual, Status)
    return case.call[:2] == ("Auth.RoleAdd", {"name": ROOT}) and exists and is_accepted


@_rule(REWRITES, "fails to log in as with a wrong password, and can be given a password later")
def user_without_password(case: Case) -> Call:
    call = case.call
    if "options" not in call.request:
        return call
    return call._replace(request={"name": call.request["name"], "password": "nobody knows this"})


@_rule(REJECTIONS, "Write-only permissions are rejected")
def write_only_permission(case: Case) -> bool:
    permission = case.call.request.get("perm", {})
    return permission.get("permType") == pb.Permission.WRITE and case.failed_with("write-only")


@_rule(REJECTIONS, "`auth disable` fails on a port that has neither `--etcd-open` nor")
def auth_stays_enabled(case: Case) -> bool:
    is_admin = case.state.is_admin(case.call.user)
    return case.call.method == "Auth.AuthDisable" and is_admin and case.failed_with("--etcd-open")


# -- Watches. These differences span several responses, so `watches` applies them. ---------------
WATCH_LOSES_PERMISSION = _difference(
    "watch_loses_permission", "A watch is cancelled when its user loses permission to read its keys"
)
OPEN_ENDED_WATCH = _difference(
    "open_ended_watch", "A watch from a key onwards takes permission for the whole range"
)
EMPTY_WATCH_RANGE = _difference(
    "empty_watch_range", "If a request has several errors, dkv may report a different one"
)
COMPACTED_WATCH_ID = _difference(
    "compacted_watch_id", "The ID of a watch that ends as compacted is released at once"
)
NEGATIVE_START_REVISION = _difference(
    "negative_start_revision", "A watch with a negative start revision is rejected"
)
IGNORED_PROGRESS_REQUEST = _difference(
    "ignored_progress_request", "dkv responds to progress requests that etcd ignores"
)
PROGRESS_BEFORE_START = _difference(
    "progress_before_start", "A progress request is dropped while a watch starts in the future"
)
