"""Build the transactions with which `Client.copy` applies only what it has checked."""

from collections.abc import Sequence

from dkv._errors import Code, ConditionFailed
from dkv._host.text import quote_key
from dkv._protocol import ops
from dkv._protocol.results import Item
from dkv.client._engine import calls
from dkv.client._engine.calls import CallSpec
from dkv.client._results import Outcome
from dkv.client._txn import Compare, Do, If, abort, if_unchanged, require_all, transact

SINGLE_KEY_ADVICE = "For one key, pass single_key=True."


def check_lease(overwritten: Item, new_lease: int) -> None:
    """Raise `ConditionFailed` if a copy would detach a destination key from its lease."""
    if overwritten.lease not in (0, new_lease):
        raise calls.lease_error(overwritten, "overwrite it in a transaction")


def copy_key(source: Item, to: bytes, overwritten: Item | None, move: bool) -> CallSpec[Outcome]:
    """Build a copy of one key, whose outcome is false if either key has changed."""
    when = [if_unchanged(source.key, source), if_unchanged(to, overwritten)]
    then = [Do.put(to, source.value, lease=source.lease if move else 0)]
    if move:
        then.append(Do.delete(source.key))
    return transact(Do.txn(when, then))


def copy_if(conditions: Sequence[Compare], op: ops.Copy) -> CallSpec[Outcome]:
    """Build a copy that raises `ConditionFailed` unless all conditions hold.

    The number of keys is the outcome's last result.
    """
    compares = [part for condition in conditions for part in condition._parts()]
    guards = map(Do, require_all(compares, abort(op.to)))
    return transact(Do.txn(then=[*guards, Do(op)]))


def check_access(op: ops.Copy, single_key: bool) -> CallSpec[Outcome]:
    """Build a transaction that changes nothing, but needs all permissions of a copy."""
    if not single_key:
        return transact(Do.txn(otherwise=[Do(op)]))
    use_source = Do.delete if op.move else Do.get
    return transact(Do.txn(otherwise=[use_source(op.prefix), Do.put(op.to, b"")]))


def overwrites_only(
    overwritten: Sequence[Item], targets: Sequence[bytes], prefix: bytes, revision: int
) -> list[Compare]:
    """Return the conditions under which a copy overwrites nothing but these versions.

    Args:
        overwritten: The destination keys that exist.
        targets: All destination keys.
        prefix: The source prefix, in which a new key could overwrite another one.
        revision: The revision at which the source was read.
    """
    items = {item.key: item for item in overwritten}
    no_new_source = If.all(prefix).create_revision < revision + 1
    return [no_new_source, *(if_unchanged(key, items.get(key)) for key in targets)]


def conflict_error(source: bytes, to: bytes) -> ConditionFailed:
    """Return the error for a copy whose keys have changed since they were checked."""
    return ConditionFailed(
        Code.CONDITION_FAILED,
        f"another client modified {quote_key(source)} or {quote_key(to)} at the same time, so "
        "nothing was copied or moved; check the keys and retry",
    )
