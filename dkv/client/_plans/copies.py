"""Copy and move keys, without harming running work.

The cluster's `copy` operation takes every key under its prefix. That suits a move. A copy has to
skip some, so the client reads the others and puts them.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import compress
from typing import NamedTuple

from dkv._errors import Code, ConditionFailed, Denied, Invalid
from dkv._limits import MAX_KEY_BYTES, MAX_TXN_KEYS, MAX_TXN_LIST_LENGTH, MIB
from dkv._protocol import ops
from dkv._protocol.ranges import KeyRange
from dkv._protocol.results import Item, TxnResult
from dkv._protocol.txn import TxnBody, TxnCompare
from dkv._running_work import classify_version, is_claim
from dkv._schedule_record import RECORD_BOUNDS
from dkv._text.advice import format_command, quote_argument
from dkv._text.escaping import quote_key
from dkv.client._engine import calls
from dkv.client._engine.page_options import PageOptions
from dkv.client._plans.layout import read_pages
from dkv.client._plans.plan import SkippedKey
from dkv.client._plans.skipped import Skipper, describe_skipped
from dkv.client._procedure import Procedure, call
from dkv.client._results import Page
from dkv.client._txn import Do, If, abort, execute, in_groups, require_all, transact

_MAX_ATTEMPTS = 20
_DESTINATION_PAGE_KEYS = 256
# The cluster has the same limit for a move. One value may be larger.
_MAX_VALUES_BYTES = 1 * MIB


class _Survey(NamedTuple):
    """What a copy or a move would do.

    Attributes:
        sources: The source item of each destination key, in key order.
        overwritten: The destination keys that exist.
        skipped: The running work in the source.
        revision: The revision at which the source was read.
        is_destination_empty: Whether this is a move to a prefix that has no keys.
    """

    sources: dict[bytes, Item]
    overwritten: dict[bytes, Item]
    skipped: tuple[SkippedKey, ...]
    revision: int
    is_destination_empty: bool = False


def copy(
    op: ops.Copy, single_key: bool, on_overwrite: Callable[[Sequence[bytes]], object] | None
) -> Procedure[tuple[int, tuple[SkippedKey, ...]]]:
    """Do what `Client.copy` describes. Return the number of keys, and what was skipped."""
    _check_names(op, single_key)
    try:
        for _ in range(_MAX_ATTEMPTS):
            survey = yield from (_survey_key(op) if single_key else _survey_prefix(op))
            if not survey.sources:
                return 0, survey.skipped
            has_asked = bool(on_overwrite and survey.overwritten)
            if on_overwrite and has_asked:
                on_overwrite([*survey.overwritten])
            transaction = _build(op, survey, single_key, has_asked)
            with suppress(ConditionFailed):
                result = TxnResult.from_wire((yield from call(execute(transaction))).result)
                return result.change_count // (2 if op.move else 1), survey.skipped
            if has_asked:
                break  # Its consent was for the keys as they were.
    except Denied:
        # The denial of one read or write advises too little, so provoke that of the whole copy.
        yield from call(execute(_build_access_check(op, single_key)))
        raise
    raise ConditionFailed(
        Code.CONDITION_FAILED,
        f"another client modified {quote_key(op.prefix)} or {quote_key(op.to)} at the same time, "
        "so nothing was copied or moved; check the keys and retry",
    )


def check(copies: Sequence[ops.Copy]) -> Procedure[None]:
    """Raise `ConditionFailed` if one of a transaction's copies or moves would harm running work."""
    for op in copies:
        _check_names(op, single_key=False)
        with suppress(Denied):  # So is the transaction, with better advice.
            if skipped := (yield from _survey_prefix(op)).skipped:
                raise ConditionFailed(
                    Code.CONDITION_FAILED,
                    f"cannot copy {quote_key(op.prefix)} in a transaction, which cannot skip the "
                    f"running work at {quote_key(skipped[0].key)}; copy it without a transaction, "
                    "or choose a longer prefix",
                )


def describe_skipped_by(op: ops.Copy, skipped: Sequence[SkippedKey]) -> Iterator[str]:
    """Yield a note for each kind of running work that a copy has skipped."""

    def build_command(folder: bytes) -> str:
        source = quote_argument(folder, "PREFIX")
        return format_command("copy", source, quote_argument(_destination(op, folder), "TO"))

    return describe_skipped(skipped, "copy", build_command)


def _check_names(op: ops.Copy, single_key: bool) -> None:
    if single_key and op.prefix == op.to:
        message = f"cannot copy or move key {quote_key(op.to)} to itself"
    elif not single_key and (op.prefix.startswith(op.to) or op.to.startswith(op.prefix)):
        message = (
            f"prefixes {quote_key(op.prefix)} and {quote_key(op.to)} overlap; use prefixes where "
            "neither starts with the other, such as conf/ and conf-old/"
        )
    else:
        return
    raise Invalid(Code.BAD_REQUEST, message)


def _destination(op: ops.Copy, key: bytes) -> bytes:
    return op.to + key.removeprefix(op.prefix)


# -- reading -------------------------------------------------------------------------------------
def _survey_key(op: ops.Copy) -> Procedure[_Survey]:
    source = yield from call(calls.get(op.prefix, calls.LINEARIZABLE))
    sources = {op.to: source} if source else {}
    return _Survey(sources, (yield from _read_overwritten(op, sources)), (), 0)


def _survey_prefix(op: ops.Copy) -> Procedure[_Survey]:
    skipper = Skipper(op.prefix)
    sources: dict[bytes, Item] = {}
    revision = size = 0

    def visit(page: Page) -> None:
        nonlocal revision, size
        revision = revision or page.store_revision
        for item in page.items:
            if op.move and item.lease and is_claim(item.key) and skipper.names.find(item.key):
                raise _in_progress_error(op, item.key)
            if op.move or not skipper.skips(item.key, item):
                sources[_destination(op, item.key)] = item
                size += len(item.value or b"")
        _check_size(op, len(sources), size)

    options = PageOptions(keys_only=op.move, limit=MAX_TXN_KEYS if op.move else None)
    yield from read_pages(op.prefix, None if op.move else skipper.names, options, visit)
    overwritten = yield from _read_overwritten(op, sources)
    is_destination_empty = op.move and not overwritten and (yield from _is_empty(op.to))
    return _Survey(sources, overwritten, skipper.skipped, revision, is_destination_empty)


def _is_empty(prefix: bytes) -> Procedure[bool]:
    options = PageOptions(limit=1, keys_only=True)
    return not (yield from call(calls.page(prefix, calls.LINEARIZABLE, options))).items


def _read_overwritten(op: ops.Copy, sources: dict[bytes, Item]) -> Procedure[dict[bytes, Item]]:
    """Return the destination keys that exist, without values. Raise if one is running work."""
    keys = [*sources]
    overwritten: dict[bytes, Item] = {}
    position = 0
    while position < len(keys):
        # Each page starts at a wanted key, and so passes over most others.
        options = PageOptions(limit=_DESTINATION_PAGE_KEYS, keys_only=True, full=True)
        options["start"], options["end"] = keys[position], _end_after(keys[-1])
        page = yield from call(calls.page(None, calls.LINEARIZABLE, options))
        overwritten.update((item.key, item) for item in page.items if item.key in sources)
        position = bisect_right(keys, page.items[-1].key) if page.token else len(keys)
    for key, item in overwritten.items():
        if item.lease not in (0, sources[key].lease if op.move else 0):
            raise calls.lease_error(item, "overwrite it with a put")
    keys = [*overwritten]
    for start in range(0, len(keys), MAX_TXN_LIST_LENGTH):
        yield from _refuse_records(keys[start : start + MAX_TXN_LIST_LENGTH])
    return overwritten


def _end_after(key: bytes) -> bytes:
    """Return the end of a range whose last key this is. An end cannot be longer than a key."""
    return (KeyRange.only(key) if len(key) < MAX_KEY_BYTES else KeyRange.under(key)).end


def _refuse_records(keys: list[bytes]) -> Procedure[None]:
    low, high = RECORD_BOUNDS
    checks = [Do.txn([If.value(key) > low, If.value(key) < high]) for key in keys]
    outcome = yield from call(transact(Do.txn(then=checks), calls.LINEARIZABLE))
    for key in compress(keys, outcome.results):
        item = yield from call(calls.get(key, calls.LINEARIZABLE))
        if item and classify_version(item) == "schedule":
            raise ConditionFailed(
                Code.CONDITION_FAILED,
                f"cannot overwrite key {quote_key(key)}, because it is the record of a schedule, "
                "whose finished runs could start again; delete either key first",
            )


def _check_size(op: ops.Copy, count: int, size: int) -> None:
    max_keys = MAX_TXN_KEYS // 2 if op.move else MAX_TXN_KEYS
    if count > max_keys:
        limit = f"{max_keys:,} keys"
    elif count > 1 and size > _MAX_VALUES_BYTES:
        limit = f"{_MAX_VALUES_BYTES // MIB} MiB of values"
    else:
        return
    message = f"cannot {'move' if op.move else 'copy'} more than {limit} at once"
    raise Invalid(Code.TXN_TOO_LARGE, f"{message}; use several longer prefixes")


def _in_progress_error(op: ops.Copy, claim: bytes) -> ConditionFailed:
    name = quote_key(claim.rpartition(b"/.")[0])
    return ConditionFailed(
        Code.CONDITION_FAILED,
        f"cannot move {quote_key(op.prefix)} while a job or a run of {name} is in progress, "
        "because it would start again under the new name; let it finish, and stop its workers "
        "or replicas",
    )


# -- writing -------------------------------------------------------------------------------------
def _build(op: ops.Copy, survey: _Survey, single_key: bool, has_asked: bool) -> TxnBody:
    """Build a transaction that fails with `ConditionFailed` after a change that matters."""
    writes: list[ops.Operation]
    if op.move and not single_key:
        compares = _guard_move(op, survey, has_asked)
        writes = [op]
    else:
        compares = [_guard_destination(key, survey, has_asked) for key in survey.sources]
        writes = [
            ops.Put(key, item.value or b"", lease=item.lease if op.move else 0)
            for key, item in survey.sources.items()
        ]
        if single_key:
            compares += [_is_at(item.key, item.mod_revision) for item in survey.sources.values()]
        if op.move:
            writes.append(ops.Delete(op.prefix))
    return in_groups([*require_all(compares, abort(op.to)), *writes])


def _guard_move(op: ops.Copy, survey: _Survey, has_asked: bool) -> list[TxnCompare]:
    keys = KeyRange.under(op.prefix)
    items = survey.sources.values()
    if survey.is_destination_empty:
        # New keys, such as a producer's jobs, are harmless. Only a new lease could be a claim's.
        leased = [item.key for item in items if item.lease]
        starts = [keys.start, *(KeyRange.only(key).end for key in leased)]
        gaps = [gap for gap in zip(starts, [*leased, keys.end], strict=True) if gap[0] != gap[1]]
        return [
            TxnCompare("count", "=", 0, *KeyRange.under(op.to)),
            *(TxnCompare("lease", "=", 0, *gap) for gap in gaps),
        ]
    return [
        # A new key could be a claim, or overwrite one that nobody has looked at.
        TxnCompare("create_revision", "<", survey.revision + 1, *keys),
        *(_is_at(item.key, item.mod_revision) for item in items if is_claim(item.key)),
        *(_guard_destination(key, survey, has_asked) for key in survey.sources),
    ]


def _guard_destination(key: bytes, survey: _Survey, has_asked: bool) -> TxnCompare:
    """Require that a key is as the user has agreed to overwrite it, or at least has its lease."""
    item = survey.overwritten.get(key)
    if item and not has_asked:
        return TxnCompare("lease", "=", item.lease, key)
    return _is_at(key, item.mod_revision if item else 0)


def _is_at(key: bytes, revision: int) -> TxnCompare:
    return TxnCompare("mod_revision", "=", revision, key)


def _build_access_check(op: ops.Copy, single_key: bool) -> TxnBody:
    """Build a transaction that changes nothing, but needs all permissions of a copy."""
    if not single_key:
        return TxnBody(otherwise=(op,))
    use_source = ops.Delete(op.prefix) if op.move else ops.Get(op.prefix)
    return TxnBody(otherwise=(use_source, ops.Put(op.to, b"")))
