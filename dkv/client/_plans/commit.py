"""Write a plan: exactly its changes, or none."""

from collections.abc import Sequence
from contextlib import suppress

from dkv._errors import Code, Compacted, ConditionFailed, Denied, Invalid, after_change
from dkv._limits import KIB, MAX_SUB_REVISIONS, MIB, RequestLimits, take_within_size
from dkv._protocol import ops
from dkv._protocol.results import Item, TxnResult
from dkv._protocol.txn import TxnBody, pack_txn
from dkv._text.escaping import quote_key
from dkv.client import _txn as txn
from dkv.client._engine import calls
from dkv.client._engine.calls import CallSpec
from dkv.client._engine.grouping import CallResult
from dkv.client._history.bounds import read_bounds
from dkv.client._plans.guards import build_transaction
from dkv.client._plans.layout import Layout
from dkv.client._plans.plan import AppliedPlan, ChangePlan
from dkv.client._procedure import Procedure, call
from dkv.client._results import Difference, Written

# Each failed attempt teaches the next one about at least one more place with others' keys.
_MAX_ATTEMPTS = 20
# After this many, expect leased keys everywhere, which takes a larger transaction.
_NARROW_ATTEMPTS = 3
# The batches of a plan that does not fit into one transaction.
_BATCH_KEYS = 1_024
_BATCH_BYTES = 256 * KIB
_MESSAGE_OVERHEAD_BYTES = 1 * KIB


def commit(plan: ChangePlan) -> Procedure[AppliedPlan]:
    """Do what `Client.apply_plan` describes."""
    if not plan.changes:
        return AppliedPlan(0, plan.store_revision, plan.store_revision, is_atomic=True)
    check_size(plan)
    if not plan.is_atomic:
        return (yield from _commit_batches(plan))
    if plan._layout is None:
        revision = (yield from write_unguarded(plan.prefix, plan.changes)).mod_revision
    else:
        revision = (yield from _write_guarded(plan.changes, plan._layout)).mod_revision
    return AppliedPlan(len(plan.changes), revision, revision - 1, is_atomic=True)


def check_size(plan: ChangePlan) -> None:
    """Raise `Invalid` for a deployment that does not fit into one request."""
    if plan._layout and not plan.is_atomic:
        size = sum(map(change_bytes, plan.changes))
        raise Invalid(
            Code.TOO_LARGE,
            f"the changes under {quote_key(plan.prefix)} have {size / MIB:.1f} MiB, and with their "
            "conditions do not fit into one request; deploy them in steps, by excluding some",
        )


def _commit_batches(plan: ChangePlan) -> Procedure[AppliedPlan]:
    total = len(plan.changes)
    count = 0
    revisions = []
    while count < total:
        candidates = plan.changes[count : count + _BATCH_KEYS]
        batch = take_within_size(_BATCH_BYTES, candidates, change_bytes)
        try:
            with after_change(f"reverting {count:,} of {total:,} keys" if count else ""):
                revisions.append((yield from write_unguarded(plan.prefix, batch)).mod_revision)
        except KeyboardInterrupt as interrupt:
            progress = f"reverted at least {count:,} of {total:,} keys"
            interrupt.add_note(progress if count else "some keys may have been reverted")
            raise
        count += len(batch)
    return AppliedPlan(count, revisions[-1], revisions[0] - 1, is_atomic=False)


def change_bytes(change: Difference) -> int:
    """Return the size of the key and the value that a change writes."""
    return len(change.key) + len(change.new.value or b"" if change.new else b"")


def fits(changes: Sequence[Difference], layout: Layout | None) -> Procedure[bool]:
    """Return whether one request can carry the changes.

    Raises:
        Invalid: The layout needs more conditions than a transaction can have.
    """
    if len(changes) > MAX_SUB_REVISIONS:
        return False
    size = sum(map(change_bytes, changes))
    limit = RequestLimits().request_bytes_max
    if size > limit // 2:  # The nodes' limit is never below the default.
        limit = (yield from call(calls.members())).limits["request_bytes_max"]
    if size > limit:
        return False
    return len(pack_txn(build_transaction(changes, layout))) + _MESSAGE_OVERHEAD_BYTES <= limit


def _write(changes: Sequence[Difference], layout: Layout | None) -> Procedure[Written]:
    def parse(response: CallResult) -> Written:
        return Written(TxnResult.from_wire(response.result).revision, response.node)

    request = txn.execute(build_transaction(changes, layout))
    return (yield from call(CallSpec(request.op, parse, kind=request.kind)))


def write_unguarded(prefix: bytes, changes: Sequence[Difference]) -> Procedure[Written]:
    """Write changes in one revision, unless one of their own keys has changed."""
    try:
        return (yield from _write(changes, None))
    except ConditionFailed:
        subject = "key" if [prefix] == [change.key for change in changes] else "a key under"
        raise _conflict_error(f"{subject} {quote_key(prefix)} has changed") from None


def _write_guarded(changes: Sequence[Difference], layout: Layout) -> Procedure[Written]:
    """Write the changes. Try again if only keys that are left alone have appeared in new places."""
    for attempt in range(_MAX_ATTEMPTS):
        try:
            if attempt >= _NARROW_ATTEMPTS:
                with suppress(Invalid):  # It may be too large.
                    return (yield from _write(changes, layout.with_leases_everywhere()))
            return (yield from _write(changes, layout))
        except Denied:
            # That denial advises a grant for each key, so provoke one for the whole prefix.
            yield from call(txn.execute(TxnBody(otherwise=(ops.DeleteRange(*layout.keys),))))
            raise
        except (ConditionFailed, Invalid) as error:
            # A queue that has appeared in a checked range can make it too large to compare.
            if error.code not in (Code.CONDITION_FAILED, Code.TXN_TOO_LARGE):
                raise
            layout = yield from _update_layout(layout)
    raise ConditionFailed(
        Code.CONDITION_FAILED,
        f"locks, queues or excluded keys keep appearing in new folders under "
        f"{quote_key(layout.keys.start)}, so nothing was written; exclude the folder above them",
    )


def _update_layout(layout: Layout) -> Procedure[Layout]:
    """Return the current layout, or raise `ConditionFailed` if it cannot explain the failure."""
    bounds = yield from read_bounds(layout.keys)
    current = layout.successor()
    # The history also shows a lock that has come and gone since the transaction met it.
    with suppress(Compacted):
        if change := (yield from current.find_change(layout.revision, bounds.revision)):
            raise _conflict_error(describe_change(change))
    yield from current.scan(bounds.revision)
    # A revert has read no values, and so has taken the records of schedules for settings.
    managed = {key: layout.managed[key] for key in layout.managed.keys() - current.records}
    if current.managed != managed or _places(current) == _places(layout):
        raise _conflict_error(f"a key under {quote_key(layout.keys.start)} has changed")
    return current


def _places(layout: Layout) -> tuple[object, ...]:
    return layout.once_leased, layout.ignored, layout.records


def describe_change(change: Item) -> str:
    """Say who has changed which key, and in which revision."""
    action = "deleted" if change.value is None else "changed"
    author = f" by {quote_key(change.author)}" if change.author else ""
    return f"key {quote_key(change.key)} was {action}{author} in revision {change.mod_revision}"


def _conflict_error(cause: str) -> ConditionFailed:
    message = f"{cause} since the changes were planned, so they were not written; check and retry"
    return ConditionFailed(Code.CONDITION_FAILED, message)
