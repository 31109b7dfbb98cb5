"""Work out what a deployment has to change, without writing anything."""

from collections.abc import Collection, Iterable, Mapping
from operator import attrgetter

from dkv._errors import Code, Compacted, ConditionFailed, Invalid
from dkv._limits import MAX_APPLY_KEYS, MAX_KEY_BYTES
from dkv._protocol.results import Item
from dkv._running_work import NameFilter, classify_version
from dkv._text.escaping import quote_key
from dkv.client._engine import calls
from dkv.client._engine.calls import Key, as_bytes
from dkv.client._history.bounds import last_change, read_bounds
from dkv.client._history.cuts import describe_start, summarize
from dkv.client._history.net import net_changes
from dkv.client._plans.commit import describe_change, fits
from dkv.client._plans.layout import Layout
from dkv.client._plans.plan import ChangePlan, SkippedKey
from dkv.client._procedure import Procedure, call_all
from dkv.client._results import Difference, to_difference

# A mapping's type of key is invariant, so `Mapping[Key, Key]` would not accept a `dict[str, str]`.
Values = Mapping[str, Key] | Mapping[bytes, Key] | Mapping[Key, Key]


def plan_apply(
    prefix: bytes, values: Values, if_revision: int | None, exclude: Iterable[bytes]
) -> Procedure[ChangePlan]:
    """Do what `Client.plan_apply` describes."""
    names = NameFilter(prefix, exclude)
    wanted, skipped = _read_source(prefix, values, names)
    changes = []

    def compare(item: Item) -> None:
        value = wanted.pop(item.key, None)
        if value != item.value:
            changes.append(to_difference(item, _unwritten(item.key, value), item))

    layout = Layout(prefix, names)
    yield from layout.scan(on_managed=compare)
    _check_free(wanted, layout)
    if if_revision is not None:
        yield from _check_unchanged(layout, names, if_revision, wanted)
    changes += yield from _plan_creations(wanted)
    changes.sort(key=attrgetter("key"))
    is_atomic = not changes or (yield from fits(changes, layout))
    return ChangePlan(
        prefix, tuple(changes), tuple(skipped), layout.revision, is_atomic, layout, names.exclude
    )


def _read_source(
    prefix: bytes, values: Values, names: NameFilter
) -> tuple[dict[bytes, bytes], list[SkippedKey]]:
    """Return the keys to deploy, and those that are left alone."""
    if not prefix.endswith(b"/"):
        raise _invalid(f'the prefix must end in "/", but it is {quote_key(prefix)}')
    if not isinstance(values, Mapping):
        raise TypeError(f"`values` must be a mapping, not {type(values).__name__}")
    wanted: dict[bytes, bytes] = {}
    skipped = []
    for name, text in values.items():
        key, value = as_bytes(name), as_bytes(text)
        if not key.startswith(prefix):
            raise _invalid(
                f"key {quote_key(key)} is outside the prefix {quote_key(prefix)}; give the whole "
                f"key, such as {quote_key(prefix + key)}"
            )
        if reason := names.leaves_alone(key):
            skipped.append(SkippedKey(key, reason))
        elif classify_version(Item(key, value, 0, 0, 0)):
            skipped.append(SkippedKey(key, "schedule"))
        elif len(key) > MAX_KEY_BYTES:
            raise _invalid(f"key {quote_key(key)} has more than {MAX_KEY_BYTES:,} bytes")
        elif wanted.setdefault(key, value) != value:
            raise _invalid(f"key {quote_key(key)} is given twice, as text and as bytes")
        if len(wanted) > MAX_APPLY_KEYS:
            raise _invalid(f"a deployment is limited to {MAX_APPLY_KEYS:,} keys; split the prefix")
    if not wanted:
        raise _invalid(
            f"there are no keys to deploy{', apart from those left alone' if skipped else ''}, "
            f"which would delete all keys under {quote_key(prefix)}; to do that, delete the prefix"
        )
    return wanted, skipped


def _invalid(message: str) -> Invalid:
    return Invalid(Code.BAD_REQUEST, message)


def _unwritten(key: bytes, value: bytes | None) -> Item | None:
    return None if value is None else Item(key, value, 0, 0, 0)


def _check_free(new_keys: Iterable[bytes], layout: Layout) -> None:
    for key in new_keys:
        if key in layout.leased or key in layout.records:
            owner = "attached to a lease" if key in layout.leased else "the record of a schedule"
            raise _invalid(
                f"cannot deploy key {quote_key(key)}, because in the cluster it is {owner}; "
                "remove it from the source, or exclude it"
            )


def _plan_creations(values: dict[bytes, bytes]) -> Procedure[list[Difference]]:
    """Return the changes that create these keys, each with the deletion before it, if any."""
    responses = yield from call_all([last_change(key, calls.LINEARIZABLE) for key in values])
    changes = []
    for (key, value), (history, _revision) in zip(values.items(), responses, strict=True):
        deletion = next((item for item in history.versions if item.value is None), None)
        changes.append(to_difference(None, _unwritten(key, value), deletion))
    return changes


def _check_unchanged(
    layout: Layout, names: NameFilter, revision: int, new_keys: Collection[bytes]
) -> Procedure[None]:
    """Raise `ConditionFailed` unless the managed keys are as they were at a revision."""
    changed = f"{quote_key(layout.keys.start)} has changed since revision {revision}"
    if revision > layout.revision:
        raise _failed(
            f"revision {revision} does not exist yet (the current revision is {layout.revision})"
        )
    try:
        if change := (yield from layout.successor().find_change(revision, layout.revision)):
            raise _failed(f"{changed}: {describe_change(change)}")
        return
    except Compacted as error:
        bounds = yield from read_bounds(layout.keys)
        if revision >= bounds.oldest:  # A restore has lost that revision.
            raise _failed(str(error)) from None
    for key, mod_revision in layout.managed.items():
        if mod_revision > revision:
            raise _failed(f"{changed}: key {quote_key(key)} was changed in revision {mod_revision}")
    start = bounds.start if new_keys else None
    if bounds.has_long_history:
        keys = layout.keys
        net = yield from net_changes(keys, revision, layout.revision, bounds, skip_hidden=True)
        for old, new in net.differences:
            if old and not new and not (names.leaves_alone(old.key) or classify_version(old)):
                raise _failed(f"{changed}: key {quote_key(old.key)} was deleted")
        cuts = [cut for cut in net.cuts if any(map(cut.keys.contains, new_keys))]
        start = summarize(keys, cuts)
    if start:
        raise _failed(
            f"cannot tell whether the keys to create were deleted after revision {revision}: "
            f"{describe_start(start)}"
        )


def _failed(cause: str) -> ConditionFailed:
    message = f"{cause}. Nothing was written; review the changes again"
    return ConditionFailed(Code.CONDITION_FAILED, message)
