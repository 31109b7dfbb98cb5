"""Work out what a revert has to change, for a prefix or for one key."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress

from msgspec.structs import replace

from dkv._errors import Code, Invalid, before_write, request_error
from dkv._prefixes import is_bare
from dkv._protocol.long_history import Floor
from dkv._protocol.ranges import KeyRange
from dkv._protocol.results import Item
from dkv._text.advice import format_command, quote_argument
from dkv._text.escaping import quote_key
from dkv.client._engine import calls
from dkv.client._engine.calls import CallSpec
from dkv.client._engine.grouping import CallResult
from dkv.client._history.bounds import read_bounds
from dkv.client._history.cuts import compacted_error, summarize
from dkv.client._history.net import key_change, net_changes, reverse
from dkv.client._plans.commit import fits, write_unguarded
from dkv.client._plans.exclusions import find_harmful, format_exclusions, refusal
from dkv.client._plans.layout import Layout
from dkv.client._plans.plan import ChangePlan, SkippedKey
from dkv.client._plans.skipped import Skipper, describe_skipped
from dkv.client._procedure import Procedure, call
from dkv.client._results import Difference, Written


def plan_prefix(
    prefix: bytes, revision: int, author: str | None, exclude: Iterable[bytes]
) -> Procedure[ChangePlan]:
    """Do what `Client.plan_revert` describes."""
    keys = KeyRange.under(prefix)
    bounds = yield from read_bounds(keys)
    bounds.check(revision)
    skipper = Skipper(prefix, exclude)
    net = yield from net_changes(keys, revision, bounds.revision, bounds, author, skip_hidden=True)
    for folder in net.hidden:
        skipper.skips(folder)
    settings = [
        difference
        for difference in net.differences
        if not skipper.skips(difference.key, *difference, author=difference.author)
    ]
    if cuts := (yield from find_harmful(net.cuts, skipper.names, bounds.revision)):
        raise refusal(prefix, revision, cuts, [difference.key for difference in settings])
    changes, overtaken = _undo(settings, author)
    is_atomic = not changes or (yield from fits(changes, None))
    layout = None
    # Only the revert of a whole prefix promises anything about the keys that it does not change.
    if changes and is_atomic and author is None:
        candidate = Layout(prefix, skipper.names)
        with suppress(Invalid):
            yield from candidate.scan(bounds.revision, keys_only=True)
            layout = candidate if (yield from fits(changes, candidate)) else None
    skipped = tuple(_mark_if_cut(each, net.cuts) for each in skipper.skipped) + overtaken
    return ChangePlan(
        prefix, changes, skipped, bounds.revision, is_atomic, layout, skipper.names.exclude
    )


def _mark_if_cut(skipped: SkippedKey, cuts: Sequence[Floor]) -> SkippedKey:
    is_cut = skipped.reason == "hidden" and any(
        cut.keys.contains(skipped.key) or cut.start.startswith(skipped.key) for cut in cuts
    )
    return replace(skipped, is_cut=is_cut)


def plan_key(key: bytes, revision: int, author: str | None) -> Procedure[ChangePlan]:
    """Do the same for a single key."""
    keys = KeyRange.only(key)
    bounds = yield from read_bounds(keys)
    bounds.check(revision)
    if author is None:
        differences = yield from key_change(key, revision, bounds.revision)
    else:
        net = yield from net_changes(keys, revision, bounds.revision, bounds, author)
        if net.cuts:
            raise compacted_error(f"revision {revision}", summarize(keys, net.cuts))
        differences = net.differences
    changes, overtaken = _undo(differences, author)
    for current, target in changes:
        if target:
            yield from _check_leases(current, target, revision)
    return ChangePlan(key, changes, overtaken, bounds.revision, True, None)


def revert_key(key: bytes, revision: int) -> Procedure[Written]:
    """Do what `Client.revert` describes."""
    with before_write():
        plan = yield from plan_key(key, revision, None)
    if plan:
        return (yield from write_unguarded(key, plan.changes))

    def parse(response: CallResult) -> Written:
        item = calls.parse_item(key, response)
        return Written(item.mod_revision if item else 0, response.node)

    read = calls.get(key, calls.LINEARIZABLE, plan.store_revision)
    return (yield from call(CallSpec(read.op, parse)))


def _undo(
    differences: list[Difference], author: str | None
) -> tuple[tuple[Difference, ...], tuple[SkippedKey, ...]]:
    """Return the changes that undo differences, and the keys that others have changed since."""
    changes = []
    overtaken = []
    for difference in differences:
        if author in (None, difference.author):
            changes.append(reverse(difference))
        else:
            overtaken.append(SkippedKey(difference.key, "changed", difference.author))
    return tuple(changes), tuple(overtaken)


def _check_leases(current: Item | None, target: Item, revision: int) -> Procedure[None]:
    """Raise unless a key can return to the lease of `target`, without leaving another."""
    key = target.key
    read = format_command("get", quote_argument(key, "KEY"), options=f"--revision {revision}")
    alternative = f"read its old value with `{read}`, and put that"
    if current and current.lease not in (0, target.lease):
        raise calls.lease_error(current, alternative)
    if target.lease and not (yield from _lease_exists(target.lease)):
        message = (
            f"cannot revert key {quote_key(key)}: the lease that it had at revision {revision} has "
            f"expired or been revoked; {alternative}"
        )
        raise request_error(Code.LEASE_NOT_FOUND, message, "no")


def _lease_exists(lease: int) -> Procedure[bool]:
    return bool((yield from call(calls.leases(lease, calls.LINEARIZABLE, b""))).rows)


def build_command(
    name: bytes,
    revision: int,
    author: str | None,
    exclude: Sequence[bytes] = (),
    *,
    single_key: bool = False,
) -> str:
    """Return the command that reverts a prefix or a key."""
    options = [] if author is None else ["--author", quote_argument(author, "NAME")]
    if exclude:
        options.append(format_exclusions(exclude))
    if not single_key and (is_bare(name) or not name):
        options.append("--raw-prefix")
    command = "revert" if single_key else "revert --prefix"
    argument = quote_argument(name, "KEY" if single_key else "PREFIX")
    return format_command(command, argument, str(revision), options=" ".join(options))


def describe_caveats(plan: ChangePlan, revision: int, author: str | None = None) -> Iterator[str]:
    """Yield what a user must know about the plan of a revert to `revision`."""
    yield from describe_skipped(
        plan.skipped, "revert", lambda folder: build_command(folder, revision, author)
    )
    if not plan.is_atomic:
        yield (
            f"this revert is not atomic: the changes of {len(plan.changes):,} keys under "
            f"{quote_key(plan.prefix)} do not fit into one revision, so readers will see the "
            "states in between"
        )
