"""Compact the history on request, for all keys or for those under a prefix."""

from dkv._errors import Code, Invalid, request_error
from dkv._prefixes import granted_ranges
from dkv._protocol import ops
from dkv._protocol.long_history import MAX_BOUND_BYTES, Cut, narrowest_range, pack_cuts
from dkv._protocol.ranges import KeyRange
from dkv._protocol.revisions import count_back
from dkv._protocol.status import StateMachineStatus
from dkv._text.escaping import quote_key
from dkv.client._concurrency.callbacks import client_logger
from dkv.client._engine import calls
from dkv.client._engine.calls import CallSpec
from dkv.client._history.backwards import BackwardHistory
from dkv.client._history.bounds import read_bounds
from dkv.client._procedure import Procedure, call


def preview(op: ops.Compact) -> Procedure[int]:
    """Return the compacted revision after a compaction of all keys."""
    status = (yield from call(calls.status(None))).state_machine
    return max(_find_target(op, status, status.revision), status.compact_revision)


def _find_target(op: ops.Compact, status: StateMachineStatus, latest: int) -> int:
    """Return the revision that a compaction asks for, given the store's latest."""
    for name, number in (("revision", op.revision), ("keep", op.keep)):
        if number is not None and (type(number) is not int or number < 0):
            raise Invalid(Code.BAD_REQUEST, f"`{name}` is {number!r}; pass a non-negative integer")
    revision = latest if op.revision is None else op.revision
    if revision > latest:
        message = f"revision {revision} does not exist yet (the current revision is {latest})"
        raise request_error(Code.FUTURE_REVISION, message, "no")
    return count_back(revision, op.keep or 0, status.revision_gaps)


def erase(op: ops.Compact, name: bytes, dry_run: bool) -> Procedure[int]:
    """Do what `Client.compact` describes for a prefix."""
    if not name:
        message = "the prefix is empty; to erase the history of all keys, omit it"
        raise Invalid(Code.BAD_REQUEST, message)
    ranges = [KeyRange(*keys) for keys in granted_ranges(name)]
    bounds = yield from read_bounds(ranges[-1])
    if not bounds.has_long_history:
        raise Invalid(
            Code.UNSUPPORTED,
            "cannot compact a prefix: that needs feature level 8, but a member of the cluster is "
            "older than dkv 3.0, is down, or is capped by --feature-level-max; `dkvctl status` "
            "shows which. Without a prefix, all keys lose their history",
        )
    status = (yield from call(calls.status(None))).state_machine
    target = _find_target(op, status, bounds.revision)
    # The last change is enough, and often leaves the compacted revision where it is.
    cuts = []
    for keys in ranges:
        for event in (yield from BackwardHistory(keys, 0, target, keys_only=True).read())[:1]:
            erased = narrowest_range(keys.start, single_key=keys == KeyRange.only(name))
            cuts.append(Cut(*erased, event.mod_revision))
    revision = max((cut.revision for cut in cuts), default=0)
    if revision > bounds.oldest:
        _announce_rise(name, revision, status, dry_run)
    if cuts and len(name) >= MAX_BOUND_BYTES:
        start = quote_key(name[:MAX_BOUND_BYTES])
        client_logger().warning("this covers all keys that begin with %s", start)
    if cuts and not dry_run:
        request = ops.Compact(revision, cuts=pack_cuts(cuts))
        yield from call(CallSpec(calls.encode(request), calls.raw_result))
    return revision


def _announce_rise(name: bytes, revision: int, status: StateMachineStatus, dry_run: bool) -> None:
    if not status.long_history_bytes_max:
        raise Invalid(
            Code.BAD_REQUEST,
            f"cannot compact only {quote_key(name)}, because --long-history-bytes-max is off, so "
            "all keys would lose their history; omit the prefix if you accept that",
        )
    client_logger().warning(
        "this %s the compacted revision to %d. A watch, list or backup that is further behind has "
        "to start again, and the history of other keys has to fit into the long history",
        "would raise" if dry_run else "raises",
        revision,
    )
