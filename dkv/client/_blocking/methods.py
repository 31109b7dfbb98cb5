"""Methods of `Client`. Do not edit: `make regenerate` generates them from `_async_methods.py`."""

# ruff: noqa: I001, UP028

from abc import ABC, abstractmethod
from collections.abc import Generator, Iterator, Callable, Iterable, Sequence
from contextlib import AbstractContextManager, closing, nullcontext, suppress
from datetime import datetime
from functools import partial
from random import Random, SystemRandom
from typing import Any, Unpack

from msgspec.structs import replace

from dkv._errors import (
    Code,
    ConditionFailed,
    Invalid,
    Rejected,
    RequestError,
    after_change,
    before_write,
)
from dkv._limits import DEFAULT_LIST_LIMIT
from dkv._prefixes import check_not_empty
from dkv._protocol import ops
from dkv._protocol.access import AccessList
from dkv._protocol.ranges import KeyRange
from dkv._protocol.results import Item, SpaceRow, add_space
from dkv._protocol.status import ClusterInfo, NodeStatus
from dkv._protocol.txn import TxnBody
from dkv._text.escaping import quote_key
from dkv.client import _txn as txn
from dkv.client._concurrency.callbacks import client_logger
from dkv.client._engine import calls
from dkv.client._engine.calls import (
    DELETE,
    LINEARIZABLE,
    OMITTED,
    CallSpec,
    Deletion,
    HasId,
    Key,
    ListOptions,
    Prefixes,
    RowPage,
    as_bytes,
    as_name,
)
from dkv.client._engine.early_read import EarlyRead
from dkv.client._engine.grouping import EARLY_READS, UNBATCHED
from dkv.client._engine.page_options import PageOptions
from dkv.client._history import bounds, erasure, net, times
from dkv.client._history.backwards import BackwardHistory
from dkv.client._plans import commit, copies, planning, reverts
from dkv.client._plans.plan import AppliedPlan, ChangePlan, SkippedKey
from dkv.client._plans.planning import Values
from dkv.client._procedure import Procedure
from dkv.client._range_deletion import delete_in_batches
from dkv.client._results import (
    LazyResults,
    Deleted,
    Difference,
    Event,
    HistoryStart,
    LeaseInfo,
    Outcome,
    Page,
    Response,
    Written,
)
from dkv.client._txn import Compare, Do

_SINGLE_KEY_ADVICE = "For one key, pass single_key=True."


def _key_range(prefix: Key, single_key: bool) -> KeyRange:
    return (KeyRange.only if single_key else KeyRange.under)(as_bytes(prefix))


class SyncMethods(ABC):
    """Methods for keys, transactions, history, leases, access control and the cluster.

    A subclass implements `_call` to execute the requests.
    """

    timeout: float
    consistency: str
    # Generates lease ids. `SystemRandom` has no state, so a forked child does not repeat its
    # parent's ids.
    _rng: Random = SystemRandom()

    # -- keys ------------------------------------------------------------------------------------
    def put(
        self,
        key: Key,
        value: Key,
        *,
        expected: int = OMITTED,
        lease: HasId | int | None = None,
        ttl: float | None = None,
        ignore_lease: bool = False,
        timeout: float | None = None,
    ) -> Written:
        """Set a key.

        At most one of `lease`, `ttl` and `ignore_lease` may be given. Without any of them, the put
        detaches the key from its current lease.

        Args:
            key: The key. Text is encoded as UTF-8.
            value: The new value. Text is encoded as UTF-8.
            expected: Write only if the key has this `mod_revision`, or with 0, does not exist.
            lease: A lease or lease id. The key is deleted when the lease expires or is revoked.
            ttl: Delete the key after this many seconds, using a new lease that is not renewed.
            ignore_lease: Keep the key attached to its current lease.
            timeout: Seconds allowed for the request, including retries. Default: the client's.

        Returns:
            A result with the key's new `mod_revision`.

        Raises:
            ConditionFailed: The key is not at the revision `expected`.
            Rejected: The lease does not exist, or the cluster is out of space.
        """
        return self._call(
            txn.put(key, value, expected, lease, ttl, ignore_lease, self._rng), timeout
        )

    def get(
        self,
        key: Key,
        *,
        consistency: str | None = None,
        revision: int | None = None,
        timeout: float | None = None,
    ) -> Item | None:
        """Read one key.

        Args:
            key: The key. Text is encoded as UTF-8.
            consistency: "linearizable", or "serializable" (may be stale). Default: the client's.
            revision: Read as of this revision. Default: the latest.
            timeout: Seconds allowed for the request, including retries. Default: the client's.

        Returns:
            The item, or None if the key does not exist.

        Raises:
            Compacted: The key's history begins after that revision.
        """
        consistency = consistency or self.consistency
        if revision:
            return self._run(net.get_at(as_bytes(key), revision, consistency), timeout)
        return self._call(calls.get(key, consistency, revision), timeout)

    def delete(self, key: Key, *, expected: int = OMITTED, timeout: float | None = None) -> Deleted:
        """Delete a key if it exists.

        Args:
            key: The key.
            expected: Delete only if the key has this `mod_revision`.
            timeout: Seconds allowed for the request, including retries. Default: the client's.

        Returns:
            A result that is true if the key existed.

        Raises:
            ConditionFailed: The key is not at the revision `expected`.
        """
        return self._call(calls.delete(key, expected), timeout)

    def delete_range(self, start: Key, end: Key = OMITTED, *, timeout: float | None = None) -> int:
        """Delete all keys in a range. Many keys take several batches, so this is not atomic.

        If a batch fails, the other ones remain applied. `Do.delete_range` in a transaction is
        atomic, but limited to 4,096 keys.

        Args:
            start: The first key of the range.
            end: The exclusive end of the range, which is required. `b""` means no upper bound.
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            The number of deleted keys.

        Raises:
            Uncertain: Some keys may have been deleted. Repeat the call to delete the rest.
        """
        return self._run(delete_in_batches(calls.delete_range(start, end)), timeout)

    def delete_prefix(self, prefix: Key, *, timeout: float | None = None) -> int:
        """Delete all keys under a prefix, in batches like `delete_range`.

        Args:
            prefix: The prefix. For all keys, pass `RawPrefix("")`.
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            The number of deleted keys.

        Raises:
            Invalid: `prefix` is empty.
            Uncertain: Some keys may have been deleted. Repeat the call to delete the rest.
        """
        return self.delete_range(*calls.range_to_delete(prefix), timeout=timeout)

    def page(
        self,
        prefix: Key | None = None,
        *,
        consistency: str | None = None,
        timeout: float | None = None,
        **options: Unpack[PageOptions],
    ) -> Page:
        """Read one page of the keys under a prefix or in a range.

        Args:
            prefix: The prefix. It cannot be combined with `start` or `end`.
            consistency: "linearizable", or "serializable" (may be stale). Default: the client's.
            timeout: Seconds allowed for the request, including retries. Default: the client's.
            **options: The keyword arguments below.

        Keyword Args:
            start: The first key of the range.
            end: The exclusive end of the range. If empty, the range has no upper bound.
            limit: The maximum number of keys in the page.
            token: The `token` of the previous page.
            revision: Read as of this revision. Default: the latest.
            keys_only: Omit the values.
            count_only: Omit the items, and only count the keys.
            full: Include all metadata in each `Item`.
            total: Also count the keys of all later pages, in `Page.total`.
            suffix: Return only the keys that end with this. The node still looks at each key of the
                range, so a page may be empty and have a token. It needs feature level 8, and cannot
                be combined with `count_only` or `total`.
            suffix_length: Split `suffix` into parts of this many bytes, of which a key must end
                with one.

        Returns:
            The page.

        Raises:
            Compacted: The requested revision, or the token's revision, has been compacted.
        """
        return self._call(calls.page(prefix, consistency or self.consistency, options), timeout)

    def list(
        self,
        prefix: Key | None = None,
        *,
        timeout: float | None = None,
        **options: Unpack[ListOptions],
    ) -> Iterator[Item]:
        """Iterate over all keys under a prefix or in a range, fetching pages as needed.

        Once the iteration has reached the second page, it requests one page ahead.

        Args:
            prefix: The prefix.
            timeout: Seconds allowed for each request, including retries. Default: the client's.
            **options: The keyword arguments of `page`. `limit` sets the page size.

        Returns:
            An iterator of the items in key order, all as of the first page's revision.

        Raises:
            Compacted: That revision was compacted before the last page was read.
        """
        return LazyResults(self._list(prefix, timeout, options))

    def _list(
        self, prefix: Key | None, timeout: float | None, options: ListOptions
    ) -> Iterator[Item]:
        with closing(self._list_pages(prefix, timeout, options)) as pages:
            for page in pages:
                for item in page.items:
                    yield item

    def _list_pages(
        self,
        prefix: Key | None,
        timeout: float | None,
        options: ListOptions,
        max_keys: int | None = None,
    ) -> Generator[Page]:
        """Iterate over the pages of `list`, up to a total of `max_keys` keys."""
        options = options.copy()
        consistency = options.pop("consistency", None) or self.consistency

        def build_call() -> CallSpec[Page]:
            if max_keys is not None:
                options["limit"] = min(max_keys, options.get("limit") or DEFAULT_LIST_LIMIT)
            return calls.page(prefix, consistency, options)

        def follow(page: Page) -> CallSpec[Page] | None:
            nonlocal max_keys
            if max_keys is not None:
                max_keys -= len(page.items)
            options["token"] = page.token
            return build_call() if page.token and max_keys != 0 else None

        return self._read_pages(build_call(), follow, timeout)

    def count(
        self,
        prefix: Key | None = None,
        *,
        timeout: float | None = None,
        **options: Unpack[ListOptions],
    ) -> int:
        """Count the keys under a prefix or in a range.

        Args:
            prefix: The prefix.
            timeout: Seconds allowed for the request, including retries. Default: the client's.
            **options: The keyword arguments of `page`.

        Returns:
            The number of keys.

        Raises:
            Compacted: The requested revision has been compacted.
        """
        options["count_only"] = True
        page = self.page(prefix, timeout=timeout, **options)
        return page.count

    # -- transactions -----------------------------------------------------------------------------
    def txn(
        self,
        when: Iterable[Compare] = (),
        then: Iterable[Do] = (),
        otherwise: Iterable[Do] = (),
        *,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> Outcome:
        """Execute a transaction atomically, in one revision.

        Args:
            when: The conditions, built with `If`.
            then: The operations to execute if all conditions hold, built with `Do`.
            otherwise: The operations to execute if any condition fails.
            consistency: As for `get`. It applies only if neither branch writes.
            timeout: Seconds allowed for the request, including retries. Default: the client's.

        Returns:
            The outcome, which is true if the conditions held.

        Raises:
            Invalid: `when`, `then` or `otherwise` has more than 128 elements, a key would be
                changed twice, or more than 4,096 keys would be changed.
        """
        transaction = Do.txn(when, then, otherwise)
        if transaction._copies:
            self._run(copies.check(transaction._copies), timeout)
        return self._call(txn.transact(transaction, consistency or self.consistency), timeout)

    def add(self, key: Key, by: int = 1, *, timeout: float | None = None) -> int:
        """Atomically add to a counter that is stored as a decimal integer.

        Args:
            key: The counter's key. A missing key counts as 0.
            by: The amount to add, which may be negative.
            timeout: Seconds allowed for the request, including retries. Default: the client's.

        Returns:
            The new value.

        Raises:
            ConditionFailed: The old or the new value is not a 64-bit integer.
        """
        return self._call(calls.add(key, by), timeout)

    def copy(
        self,
        prefix: Key,
        to: Key,
        *,
        move: bool = False,
        single_key: bool = False,
        on_overwrite: Callable[[Sequence[bytes]], object] | None = None,
        on_skip: Callable[[Sequence[SkippedKey]], object] | None = None,
        timeout: float | None = None,
    ) -> int:
        """Copy or move the keys under a prefix, or one key, in one revision.

        A copy of a prefix reads it as of one revision, and skips running work: hidden names,
        leased keys and the records of schedules. A move takes those along, with their leases.
        Existing keys are overwritten.

        Args:
            prefix: The source prefix, such as "config/", or a `RawPrefix`. To copy a queue's jobs,
                include the dot, as in "emails/.".
            to: The destination prefix, likewise.
            move: Delete the source keys.
            single_key: Take `prefix` and `to` as the names of single keys.
            on_overwrite: A plain function that is first called with the keys that would be
                overwritten, if there are any. It can raise an exception to cancel the copy. No
                other key is overwritten then, and none that has changed in the meantime.
            on_skip: A plain function that is called with what a copy has skipped, if anything. By
                default, that is logged as a warning.
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            The number of keys copied or moved.

        Raises:
            ConditionFailed: A destination key has another lease, or is the record of a schedule.
                Or a move would take away a job or a run that is in progress, or other clients keep
                changing the keys.
            Invalid: A prefix is a bare name, such as "config". Or there are more than 4,096 keys
                (2,048 with `move`) or 1 MiB of values.
        """
        for name, callback in (("on_overwrite", on_overwrite), ("on_skip", on_skip)):
            if callback is not None:
                calls.check_callback(name, callback)
        if not single_key:
            prefix = calls.as_prefix(prefix, _SINGLE_KEY_ADVICE)
            to = calls.as_prefix(to, _SINGLE_KEY_ADVICE)
        op = ops.Copy(as_bytes(prefix), as_bytes(to), move)
        count, skipped = self._run(copies.copy(op, single_key, on_overwrite), timeout)
        if skipped and on_skip:
            on_skip(skipped)
        else:
            for note in copies.describe_skipped_by(op, skipped):
                client_logger().warning("%s", note)
        return count

    def update(
        self,
        key: Key,
        change: Callable[[bytes | None], Key | Deletion | None],
        *,
        tries: int = 100,
        timeout: float | None = None,
    ) -> Written:
        """Read, modify and write a key with compare-and-swap. The key keeps its lease.

        Args:
            key: The key.
            change: Receives the old value, or None if the key does not exist. It returns the new
                value, or `dkv.DELETE` to delete the key. For a missing key, None also leaves it
                missing. It is called again if another client changes the key first.
            tries: The maximum number of attempts.
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            A result with the key's new `mod_revision`.

        Raises:
            ConditionFailed: Every attempt conflicted with another write.
            TypeError: `change` returned None for an existing key, which is left as it is.
        """
        for _ in range(tries):
            with before_write():
                item = self.get(key, consistency=LINEARIZABLE, timeout=timeout)
            result = change(item.value if item else None)
            if item and result is None:
                raise TypeError(
                    f"the function that updates key {quote_key(key)} returned None; return the old "
                    "value to keep it, or dkv.DELETE to delete the key"
                )
            value = None if result is DELETE else result
            lease = item.lease if item else 0
            written = self._call(txn.compare_and_swap(key, item, value, lease), timeout)
            if written is not None:
                return written
        message = (
            f"cannot update key {quote_key(key)}: another client modified it during each of "
            f"{tries} attempts"
        )
        raise ConditionFailed(Code.CONDITION_FAILED, f"{message}; increase `tries` or use a lock")

    # -- history ----------------------------------------------------------------------------------
    def history(
        self, key: Key, *, consistency: str | None = None, timeout: float | None = None
    ) -> Iterator[Event]:
        """Iterate over the changes of a key that have not been compacted.

        Args:
            key: The key.
            consistency: "linearizable", or "serializable" (may be stale). Default: the client's.
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            An iterator of put and delete events, newest first.
        """
        build_call = partial(calls.history, key, consistency or self.consistency)
        return LazyResults(self._paginate(build_call, timeout))

    def history_prefix(
        self,
        prefix: Key,
        *,
        since_revision: int = 0,
        until_revision: int | None = None,
        keys_only: bool = False,
        timeout: float | None = None,
    ) -> Iterator[Event]:
        """Iterate over the changes under a prefix that have not been compacted.

        As in `history`, the oldest are the values that the keys had where the history begins.
        `history_start` tells whether there were earlier ones. Like a watch, this needs a node that
        is in contact with a leader.

        Args:
            prefix: The prefix.
            since_revision: Return only the changes after this revision.
            until_revision: Return only the changes up to this revision, inclusive.
            keys_only: Omit the values. Otherwise, many of them are held in memory at once.
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            An iterator of put and delete events, newest first.
        """
        history = BackwardHistory(
            _key_range(prefix, False), since_revision, until_revision, keys_only, self.consistency
        )
        return LazyResults(self._read_backwards(history, timeout))

    def _read_backwards(self, history: BackwardHistory, timeout: float | None) -> Iterator[Event]:
        while events := self._run(history.read(), timeout):
            for event in events:
                yield event

    def history_start(
        self, prefix: Key, *, single_key: bool = False, timeout: float | None = None
    ) -> HistoryStart:
        """Find out how far back the history of a prefix reaches.

        Args:
            prefix: The prefix.
            single_key: Take `prefix` as the name of a single key.
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            The oldest revision and its time, and the keys that set it. The result is false if the
            history is complete.
        """
        keys = _key_range(prefix, single_key)
        return self._run(bounds.read_start(keys, self.consistency), timeout)

    def revision_at(
        self, prefix: Key, time: datetime, *, single_key: bool = False, timeout: float | None = None
    ) -> int:
        """Find a revision at which the keys under a prefix were as they were at a given time.

        Args:
            prefix: The prefix. The result says nothing about other keys.
            time: The time by the leader's clock. It needs a time zone.
            single_key: Take `prefix` as the name of a single key.
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            A revision before the first later change, or without one, the current revision. Keys
            whose history begins after that time cannot be read at it.

        Raises:
            Compacted: The history of all these keys begins after that time, or has no times.
        """
        keys = _key_range(prefix, single_key)
        return self._run(times.find_revision(keys, time, self.consistency), timeout)

    def diff(
        self, prefix: Key, first: int, second: int = 0, *, timeout: float | None = None
    ) -> Iterator[Difference]:
        """Compare the keys under a prefix at two revisions.

        Only the changes are transferred. That needs a node that is in contact with a leader.

        Args:
            prefix: The prefix.
            first: The first revision.
            second: The second revision, or 0 for the latest.
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            An iterator with the old and new item of each key whose value or lease differs.

        Raises:
            Compacted: The history of some keys begins after one of the revisions. The iterator
                raises this after it has yielded all other keys.
        """
        return LazyResults(self._diff(prefix, first, second, timeout))

    def _diff(
        self, prefix: Key, first: int, second: int, timeout: float | None
    ) -> Iterator[Difference]:
        calls.check_revision(first)
        procedure = net.diff(as_bytes(prefix), first, second, self.consistency)
        differences, error = self._run(procedure, timeout)
        for difference in differences:
            yield difference
        if error:
            raise error

    def revert(self, key: Key, revision: int, *, timeout: float | None = None) -> Written:
        """Restore a key to its state at an earlier revision, with a new put or delete.

        If the key has that value and lease already, nothing is written.

        Args:
            key: The key.
            revision: The revision to restore.
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            A result with the key's `mod_revision`.

        Raises:
            Compacted: The revision has been compacted.
            ConditionFailed: The key changed concurrently, or would lose its current lease.
            Rejected: The lease that the key had at that revision no longer exists.
        """
        calls.check_revision(revision)
        return self._run(reverts.revert_key(as_bytes(key), revision), timeout)

    def revert_prefix(
        self, prefix: Key, revision: int, *, exclude: Prefixes = (), timeout: float | None = None
    ) -> int:
        """Restore the settings under a prefix to their state at an earlier revision.

        This is `plan_revert` and `apply_plan` in one call. It logs a warning that names the running
        work that it skips, and one if the changes take several revisions.

        Args:
            prefix: The prefix, such as "config/", or a `RawPrefix`.
            revision: The revision to restore.
            exclude: Shell patterns for further keys and folders to leave alone, such as `locks/`.
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            The number of changed keys.

        Raises:
            Compacted: The history of some keys begins after that revision, as in `plan_revert`.
            ConditionFailed: A key changed concurrently, and nothing was reverted.
            Invalid: `prefix` is empty, or a bare name such as "config".
            Uncertain: Some keys may have been reverted. Repeat the call to revert the rest.
        """
        calls.check_revision(revision)
        calls.as_prefix(prefix, "For one key, use `revert`.")
        with before_write():
            plan = self.plan_revert(prefix, revision, exclude=exclude, timeout=timeout)
        for note in reverts.describe_caveats(plan, revision):
            client_logger().warning("%s", note)
        return (self.apply_plan(plan, timeout=timeout)).count

    def plan_revert(
        self,
        prefix: Key,
        revision: int,
        *,
        author: str | None = None,
        exclude: Prefixes = (),
        single_key: bool = False,
        timeout: float | None = None,
    ) -> ChangePlan:
        """Work out how to restore the settings under a prefix to an earlier revision.

        Running work is skipped: hidden names, keys that had or have a lease, and the records of
        schedules. The plan is atomic if it changes at most 4,096 keys, and fits into one request.

        Args:
            prefix: The prefix, such as "config/", or a `RawPrefix`. To restore a queue's jobs,
                include the dot, as in "emails/.".
            revision: The revision to restore. For a time, call `revision_at` first.
            author: Undo only this client's changes. A key that another has changed afterwards is
                skipped, and what others wrote before is kept.
            exclude: Shell patterns for further keys and folders to leave alone, such as `locks/`.
            single_key: Take `prefix` as the name of a single key, which is reverted even if it is
                running work. The errors of `revert` then apply.
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            The plan, for `apply_plan`.

        Raises:
            Compacted: The history of some keys begins after that revision, and they are neither
                hidden nor excluded. The message names them.
            Invalid: `prefix` is empty, or a bare name such as "config".
        """
        calls.check_revision(revision)
        if not isinstance(author, str | None):
            raise TypeError(f"`author` must be a str, not {type(author).__name__}")
        patterns = [*map(as_bytes, calls.list_prefixes(exclude))]
        if single_key and patterns:
            raise Invalid(Code.BAD_REQUEST, "`exclude` needs a prefix, but `single_key` is set")
        if single_key:
            return self._run(reverts.plan_key(as_bytes(prefix), revision, author), timeout)
        prefix = calls.as_prefix(check_not_empty(as_name(prefix), "revert"), _SINGLE_KEY_ADVICE)
        return self._run(reverts.plan_prefix(prefix, revision, author, patterns), timeout)

    # -- deployments ------------------------------------------------------------------------------
    def apply(
        self,
        prefix: Key,
        values: Values,
        *,
        if_revision: int = OMITTED,
        exclude: Prefixes = (),
        timeout: float | None = None,
    ) -> AppliedPlan:
        """Make the keys under a prefix equal to a mapping, in one revision or not at all.

        This is `plan_apply` and `apply_plan` in one call. It deletes the keys that `values` lacks.

        Args:
            prefix: The prefix, which must end in "/".
            values: The whole keys, each beginning with `prefix`, and their values.
            if_revision: Fail if the prefix has changed since this revision.
            exclude: Shell patterns for further keys and folders to leave alone, such as `*.md`.
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            The number of changed keys, and their revision. It is false if nothing differed.

        Raises:
            ConditionFailed: A key changed concurrently or since `if_revision`. Nothing was written.
            Invalid: As for `plan_apply`, or the changes do not fit into one request.
        """
        with before_write():
            plan = self.plan_apply(
                prefix, values, if_revision=if_revision, exclude=exclude, timeout=timeout
            )
        return self.apply_plan(plan, timeout=timeout)

    def plan_apply(
        self,
        prefix: Key,
        values: Values,
        *,
        if_revision: int = OMITTED,
        exclude: Prefixes = (),
        timeout: float | None = None,
    ) -> ChangePlan:
        """Work out how to make the keys under a prefix equal to a mapping. This only reads.

        Leased keys, the records of schedules, and hidden names such as "emails/.jobs/1" are left
        alone, and do not count as changes of the prefix.

        Args:
            prefix: The prefix, which must end in "/".
            values: The whole keys, each beginning with `prefix`, and their values.
            if_revision: Fail if the prefix has changed since this revision. Also fail if the plan
                would create a key whose history begins later, as someone may have deleted it since.
            exclude: Shell patterns for further keys and folders to leave alone, such as `*.md`.
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            The plan, for `apply_plan`. It is false if nothing differs.

        Raises:
            ConditionFailed: The prefix has changed since `if_revision`.
            Invalid: `values` is empty, or one of its keys is outside the prefix, leased or a
                schedule's record. Or there are more than 2,000 keys.
        """
        if if_revision is not OMITTED:
            calls.check_revision(if_revision, "if_revision")
        procedure = planning.plan_apply(
            as_bytes(prefix),
            values,
            None if if_revision is OMITTED else if_revision,
            map(as_bytes, calls.list_prefixes(exclude)),
        )
        return self._run(procedure, timeout)

    def apply_plan(self, plan: ChangePlan, *, timeout: float | None = None) -> AppliedPlan:
        """Write exactly the changes of a plan, provided that it is still up to date.

        Args:
            plan: The result of `plan_apply` or `plan_revert`.
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            The number of changed keys, and their revision.

        Raises:
            ConditionFailed: A key has changed since the plan was made. Nothing was written.
            Invalid: The plan is a deployment that does not fit into one request.
            Uncertain: The plan may have been applied, or if it is not atomic, a part of it. Make a
                new plan to find out.
        """
        if not isinstance(plan, ChangePlan):
            raise TypeError(f"`plan` must be a ChangePlan, not {type(plan).__name__}")
        return self._run(commit.commit(plan), timeout)

    # -- leases without automatic renewal --------------------------------------------------------
    def lease_grant(self, ttl: float, *, timeout: float | None = None) -> int:
        """Grant a lease. Unlike the client's `lease` method, this does not renew it automatically.

        Args:
            ttl: The time to live, in seconds. The cluster raises it to at least 2.
            timeout: Seconds allowed for the request, including retries. Default: the client's.

        Returns:
            The lease id.

        Raises:
            Invalid: `ttl` is out of range.
        """
        return self._call(calls.lease_grant(txn.generate_lease_id(self._rng), ttl), timeout)

    def lease_renew(self, lease: HasId | int, *, timeout: float | None = None) -> float:
        """Renew a lease once.

        Args:
            lease: The lease or its id.
            timeout: Seconds allowed for the request, including retries. Default: the client's.

        Returns:
            The lease's TTL in seconds, or 0 if the lease does not exist.
        """
        return self._call(calls.lease_renew(lease), timeout)

    def lease_revoke(self, lease: HasId | int, *, timeout: float | None = None) -> int:
        """Revoke a lease and delete its keys.

        Args:
            lease: The lease or its id.
            timeout: Seconds allowed for the request, including retries. Default: the client's.

        Returns:
            The number of deleted keys.

        Raises:
            Rejected: The lease does not exist (code `LEASE_NOT_FOUND`).
        """
        return self._call(calls.lease_revoke(lease), timeout)

    def leases(self, *, timeout: float | None = None) -> Iterator[LeaseInfo]:
        """List all leases.

        Args:
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            An iterator of leases, each with its first four keys.
        """
        return LazyResults(self._paginate(partial(calls.leases, 0, self.consistency), timeout))

    def lease_info(self, lease: HasId | int, *, timeout: float | None = None) -> LeaseInfo | None:
        """Look up one lease.

        Args:
            lease: The lease or its id.
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            The lease with all its keys, or None if it does not exist.
        """
        lease = calls.lease_id(lease)
        if not lease:
            # Sending the id 0 would list all leases.
            return None
        token = b""
        keys: tuple[bytes, ...] = ()
        while True:
            page = self._call(calls.leases(lease, self.consistency, token), timeout)
            if not page.rows:
                return None
            info = page.rows[0]
            keys += info.keys
            if not page.token:
                return replace(info, keys=keys)
            token = page.token

    # -- space -----------------------------------------------------------------------------------
    def compact(
        self,
        revision: int = OMITTED,
        *,
        keep: int = OMITTED,
        prefix: Key = OMITTED,
        dry_run: bool = False,
        timeout: float | None = None,
    ) -> int:
        """Erase old values, also from the long history. Current values stay.

        Args:
            revision: Erase the history before this revision.
            keep: Instead, keep this many of the store's newest revisions. 0 erases all history.
            prefix: Erase only under this prefix. A bare name such as "db" stands for that key and
                the folder "db/". This logs a warning if it has to raise the compacted revision.
            dry_run: Only return the result.
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            The oldest revision that can still be listed. With a prefix, that of its last change up
            to the given point, or 0 if it has none, as when it is misspelt.

        Raises:
            Denied: The client is not an admin.
            Invalid: `prefix` is empty, or the cluster keeps no long history for the other keys.
            TypeError: Neither `revision` nor `keep` is given.
        """
        op = calls.build_compaction(revision, keep)
        if prefix is not OMITTED:
            return self._run(erasure.erase(op, as_name(prefix), dry_run), timeout)
        if dry_run:
            return self._run(erasure.preview(op), timeout)
        return self._call(calls.compact(op), timeout)

    def space(
        self,
        prefix: Key = b"",
        *,
        depth: int = 1,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> tuple[SpaceRow, ...]:
        """Report storage use by key prefix, like `du`.

        Args:
            prefix: Include only the keys under this prefix.
            depth: Group keys by this many slash-separated components after `prefix`.
            consistency: "linearizable", or "serializable" (may be stale). Default: the client's.
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            One row per group, sorted by name.
        """
        rows = self._paginate(
            partial(calls.space, prefix, depth, consistency or self.consistency), timeout
        )
        totals: dict[bytes, SpaceRow] = {}
        # The same prefix may occur in several pages.
        for row in rows:
            add_space(totals, row)
        return tuple(totals[name] for name in sorted(totals))

    # -- access ----------------------------------------------------------------------------------
    @property
    def access(self) -> AccessControl:
        """The methods that read and change users, roles and revocations."""
        return AccessControl(self)

    # -- the cluster -----------------------------------------------------------------------------
    def members(self, *, timeout: float | None = None) -> ClusterInfo:
        """Describe the cluster.

        Args:
            timeout: Seconds allowed for the request, including retries. Default: the client's.

        Returns:
            The members, leader, term and limits, as the responding node knows them.
        """
        return self._call(calls.members(), timeout)

    def status(self, endpoint: int | None = None, *, timeout: float | None = None) -> NodeStatus:
        """Read one node's diagnostics.

        Args:
            endpoint: The node's index in the client's `endpoints`. Default: any node.
            timeout: Seconds allowed for the request, including retries. Default: the client's.

        Returns:
            The status of each of the node's components.
        """
        return self._call(calls.status(endpoint), timeout)

    def execute(self, op: ops.Operation | TxnBody, *, timeout: float | None = None) -> Response:
        """Execute any protocol operation, as in `execute(ops.MemberAdd("n4", learner=True))`.

        This method is provisional, like `dkv.lowlevel`, which exports its types.

        Args:
            op: An operation from `dkv.lowlevel.ops`, or the body of a read-write transaction.
            timeout: Seconds allowed for the request, including retries. Default: the client's.

        Returns:
            The raw result, as docs/protocol.md describes it, and the store's revision.
        """
        return self._call(txn.execute(op), timeout)

    def _read_pages[T](
        self, first: CallSpec[T], follow: Callable[[T], CallSpec[T] | None], timeout: float | None
    ) -> Generator[T]:
        """Yield the pages of a result that does not change, and let the node read one ahead.

        Args:
            first: The call for the first page.
            follow: Returns the call for the page after a given one, or None if none is wanted.
            timeout: Seconds allowed for each request, from when its page is needed.
        """
        page = self._call(first, timeout)
        is_first = True  # Many callers stop within the first page.
        while request := follow(page):
            if timeout is not None:
                request = request.with_timeout(timeout)
            ahead = replace(request, kind=EARLY_READS if request.op[0] == "list" else UNBATCHED)
            with nullcontext() if is_first else self._send_early(ahead) as early:
                yield page
                page = self._call(replace(request, early=early))
            is_first = False
        yield page

    def _send_early(self, _request: CallSpec[Any]) -> AbstractContextManager[EarlyRead | None]:
        """Send a read that the block is going to need. Only subclasses can do so."""
        return nullcontext()

    def _paginate[T](
        self, build_call: Callable[[bytes], CallSpec[RowPage[T]]], timeout: float | None
    ) -> Iterator[T]:
        """Yield the rows of all pages of a result. `build_call` takes a page token."""
        token = b""
        while True:
            page = self._call(build_call(token), timeout)
            for row in page.rows:
                yield row
            if not page.token:
                return
            token = page.token

    def _run[T](self, procedure: Procedure[T], timeout: float | None) -> T:
        """Make the calls that a procedure asks for, and return its result."""
        try:
            requests = next(procedure)
            while True:
                if len(requests) == 1:
                    requests = procedure.send([self._try_call(requests[0], timeout)])
                else:
                    requests = procedure.send(self._call_batch(requests, timeout))
        except KeyboardInterrupt as interrupt:
            procedure.throw(interrupt)  # It may add a note on what it has changed.
            raise
        except StopIteration as stop:
            result: T = stop.value
            return result

    def _call_batch[T](
        self, requests: Sequence[CallSpec[T]], timeout: float | None
    ) -> Sequence[T | RequestError]:
        """Return the results or errors of several calls. Subclasses batch them into a message."""
        return [self._try_call(request, timeout) for request in requests]

    def _try_call[T](self, request: CallSpec[T], timeout: float | None) -> T | RequestError:
        try:
            return self._call(request, timeout)
        except RequestError as error:
            return error

    @abstractmethod
    def _call[T](self, request: CallSpec[T], timeout: float | None = None) -> T:
        """Make one call, and return its result."""


class AccessControl:
    """Reads and changes the access control rules. Get it from the client's `access` property."""

    def __init__(self, kv: SyncMethods) -> None:
        self._kv = kv

    def rules(self, *, consistency: str | None = None, timeout: float | None = None) -> AccessList:
        """Read the access control rules.

        Args:
            consistency: "linearizable", or "serializable" (may be stale). Default: the client's.
            timeout: Seconds allowed for the request, including retries. Default: the client's.

        Returns:
            All rules for an admin, and otherwise those that concern the client's own user.
        """
        return self._kv._call(calls.access(consistency or self._kv.consistency), timeout)

    def grant(
        self, name: str, *, read: Prefixes = (), write: Prefixes = (), timeout: float | None = None
    ) -> bool:
        """Give a user access to the keys under some prefixes, in addition to what it has.

        A bare name, which ends in a letter, a digit or a character outside ASCII, stands for that
        key and its folder: "db" grants "db" and the prefix "db/", but not "db2". To grant every key
        that begins like that, pass a `RawPrefix`.

        The permissions go to the user's personal role, "@NAME". The user and that role are created
        if necessary. Up to 256 prefixes, or 32 KiB, take effect atomically. A bare name counts
        twice.

        Args:
            name: The user's name.
            read: One or more prefixes that it may read. For all keys, pass `RawPrefix("")`.
            write: One or more prefixes that it may read and write.
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            Whether anything changed.

        Raises:
            Denied: The client is not an admin.
            Invalid: No prefix was given, or the rules would become too large.
            Uncertain: Some prefixes may have been granted. Repeat the call to grant the rest.
        """
        changes = [calls.change_access(op) for op in calls.grants(name, read, write)]
        if not changes:
            raise Invalid(
                Code.BAD_REQUEST,
                "no prefixes to grant; pass at least one in the `read` or `write` argument",
            )
        results = self._kv._call_batch(changes, timeout)
        count = results.count(True)
        if errors := [result for result in results if isinstance(result, RequestError)]:
            with after_change(f"granting {count} of {len(changes)} permissions" if count else ""):
                # A rejection must not hide that another request may have been applied.
                raise min(errors, key=lambda error: isinstance(error, Rejected))
        return count > 0

    def remove(
        self, name: str, prefixes: Prefixes = OMITTED, *, timeout: float | None = None
    ) -> bool:
        """Undo `grant`. The user keeps its other roles, and any role in its certificate.

        Args:
            name: The user's name.
            prefixes: One or more prefixes, as they were granted. Default: all of them. A bare
                name removes that key, its folder, and the `RawPrefix` of that name.
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            Whether anything changed.

        Raises:
            Denied: The client is not an admin.
            Uncertain: Some prefixes may have been removed. Repeat the call to remove the rest.
        """
        count = 0
        for call in calls.remove_prefixes(name, prefixes):
            progress = f"removing {count} of the permissions" if count else ""
            with after_change(progress), suppress(ConditionFailed):
                count += self._kv._call(call, timeout)
        return count > 0

    def revoke(
        self,
        name: str,
        *,
        serial: int,
        until: int,
        public_key: bytes | None = None,
        timeout: float | None = None,
    ) -> bool:
        """Revoke certificates.

        Prefer `dkvctl certs revoke`, which also stops the CA from certifying the same key again.

        Args:
            name: The name in the certificates.
            serial: Revoke the certificates issued up to this time, in Unix milliseconds.
            until: A time by which all these certificates have expired, in Unix seconds.
            public_key: Also revoke all certificates for this 32-byte key.
            timeout: Seconds allowed for the request, including retries. Default: the client's.

        Returns:
            Whether anything changed. This call is not deduplicated, so it may return False after
            an internal retry.

        Raises:
            Denied: The client is not an admin.
        """
        op = ops.AccessRevoke(name, serial, until, calls.nullable(public_key))
        return self._kv._call(calls.change_access(op), timeout)

    def user_add(self, name: str, password_hash: str = "", *, timeout: float | None = None) -> bool:
        """Create a user without roles.

        Args:
            name: The user's name.
            password_hash: As for `set_password`.
            timeout: Seconds allowed for the request, including retries. Default: the client's.

        Returns:
            True, because the rules have changed.

        Raises:
            Denied: The client is not an admin.
            ConditionFailed: The user already exists.
        """
        op = ops.AccessUserAdd(name, password_hash)
        return self._kv._call(calls.change_access(op), timeout)

    def user_delete(self, name: str, *, timeout: float | None = None) -> bool:
        """Delete a user and its personal role. Its certificates keep any role that they carry.

        Args:
            name: The user's name.
            timeout: Seconds allowed for the request, including retries. Default: the client's.

        Returns:
            True, because the rules have changed.

        Raises:
            Denied: The client is not an admin.
            ConditionFailed: The user does not exist, or is "root" while `auth` is on.
        """
        op = ops.AccessUserDelete(name)
        return self._kv._call(calls.change_access(op), timeout)

    def set_password(self, name: str, password_hash: str, *, timeout: float | None = None) -> bool:
        """Set or remove a user's password for the etcd port, which invalidates its auth tokens.

        Args:
            name: The user's name.
            password_hash: A hash from `nacl.pwhash.argon2id.str`, or "" for no password.
            timeout: Seconds allowed for the request, including retries. Default: the client's.

        Returns:
            Whether anything changed.

        Raises:
            Denied: The client is not an admin.
            ConditionFailed: The user does not exist.
        """
        op = ops.AccessPassword(name, password_hash)
        return self._kv._call(calls.change_access(op), timeout)

    def role_add(self, role: str, *, timeout: float | None = None) -> bool:
        """Create a role without permissions.

        Args:
            role: The role's name.
            timeout: Seconds allowed for the request, including retries. Default: the client's.

        Returns:
            True, because the rules have changed.

        Raises:
            Denied: The client is not an admin.
            ConditionFailed: The role already exists, or its name is reserved.
        """
        op = ops.AccessRoleAdd(role)
        return self._kv._call(calls.change_access(op), timeout)

    def role_delete(self, role: str, *, timeout: float | None = None) -> bool:
        """Delete a role, and take it from its users.

        Args:
            role: The role's name.
            timeout: Seconds allowed for the request, including retries. Default: the client's.

        Returns:
            True, because the rules have changed.

        Raises:
            Denied: The client is not an admin.
            ConditionFailed: The role does not exist, or is built in.
        """
        op = ops.AccessRoleDelete(role)
        return self._kv._call(calls.change_access(op), timeout)

    def role_grant(
        self, role: str, start: Key, end: Key, *, write: bool = False, timeout: float | None = None
    ) -> bool:
        """Permit a role to access a range of keys. This never takes write permission away.

        Args:
            role: The role's name.
            start: The first key.
            end: The exclusive end of the range, or empty for no upper bound.
            write: Whether the keys may be written as well as read.
            timeout: Seconds allowed for the request, including retries. Default: the client's.

        Returns:
            Whether anything changed.

        Raises:
            Denied: The client is not an admin.
            ConditionFailed: The role does not exist.
            Invalid: The range is empty, or the roles would become too large.
        """
        op = ops.AccessRoleGrant(role, as_bytes(start), as_bytes(end), write)
        return self._kv._call(calls.change_access(op), timeout)

    def role_remove(self, role: str, start: Key, end: Key, *, timeout: float | None = None) -> bool:
        """Remove a role's permission for exactly this range.

        Args:
            role: The role's name.
            start: The first key.
            end: The exclusive end of the range, or empty for no upper bound.
            timeout: Seconds allowed for the request, including retries. Default: the client's.

        Returns:
            True, because the rules have changed.

        Raises:
            Denied: The client is not an admin.
            ConditionFailed: The role or the permission does not exist.
        """
        op = ops.AccessRoleRemove(role, as_bytes(start), as_bytes(end))
        return self._kv._call(calls.change_access(op), timeout)

    def assign(self, user: str, role: str, *, timeout: float | None = None) -> bool:
        """Assign a role to a user.

        Args:
            user: The user's name.
            role: "reader", "writer", "backup", "admin", or a role from `role_add`.
            timeout: Seconds allowed for the request, including retries. Default: the client's.

        Returns:
            Whether anything changed.

        Raises:
            Denied: The client is not an admin.
            ConditionFailed: The user or the role does not exist.
        """
        op = ops.AccessAssign(user, role)
        return self._kv._call(calls.change_access(op), timeout)

    def unassign(self, user: str, role: str, *, timeout: float | None = None) -> bool:
        """Take a role from a user.

        Args:
            user: The user's name.
            role: The role's name.
            timeout: Seconds allowed for the request, including retries. Default: the client's.

        Returns:
            True, because the rules have changed.

        Raises:
            Denied: The client is not an admin.
            ConditionFailed: The user does not have the role, or `auth` requires it.
        """
        op = ops.AccessUnassign(user, role)
        return self._kv._call(calls.change_access(op), timeout)

    def auth(self, on: bool, *, timeout: float | None = None) -> bool:
        """Set whether all etcd-compatible ports require a user, like `etcdctl auth enable`.

        Args:
            on: Whether secured nodes ignore `--etcd-open` and `--etcd-shared-user`.
            timeout: Seconds allowed for the request, including retries. Default: the client's.

        Returns:
            Whether anything changed.

        Raises:
            Denied: The client is not an admin.
            ConditionFailed: `on` is true, but there is no admin user named "root".
        """
        op = ops.AccessAuth(on)
        return self._kv._call(calls.change_access(op), timeout)

    def reset(self, *, timeout: float | None = None) -> bool:
        """Delete all users and roles, and turn `auth` on. Revocations stay.

        After a key was stolen, use `dkvctl access reset`, which also repairs the revocations.

        Args:
            timeout: Seconds allowed for the request, including retries. Default: the client's.

        Returns:
            Whether anything changed.

        Raises:
            Denied: The client's certificate does not carry the admin role.
        """
        return self._kv._call(calls.change_access(ops.AccessReset()), timeout)
