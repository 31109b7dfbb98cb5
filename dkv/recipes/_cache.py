"""`Cache`: a live, read-only copy of the keys under a prefix.

A watch delivers the changes, but cannot prove that the copy is current: its node may be cut off
from the leader, and its events may have waited in a socket while this process was paused. The cache
therefore works in rounds. Each round notes the time, and asks for the store's revision with a
linearizable read. Once the cache has reached that revision, it contains every write that was
acknowledged before that time. This is the idea of ReadIndex (Raft thesis, section 6.4). The state
of the connection would prove nothing, because a connected cache may be working through a backlog.

The cluster may also lose writes that the cache has applied, in a restore or a rollback of its data.
The evidence is that a node rejects the cache's cursor, or that a round's revision is below the one
that the cache had before the round. The cache is then stale until it has loaded all keys again.

While a setting is invalid, the cache is *blocked*: it follows the store, but serves the last
revision at which all settings were valid. Applying the other keys would show half of a deployment.
If the first load is blocked, there is no such revision, and reads raise `DecodeFailed`.

A forked child inherits the contents and the cursor, but not the task. Its first use of the cache
starts a new task, which resumes from that cursor.

Resuming during the fork would connect every process of a pool, even those that never use the cache.
Recipes that hold something in the cluster never resume, because the parent still holds it.

A cache that is started without waiting answers only `get` until it has loaded. If it started empty,
a deny list would admit everyone. A copy on disk would hold secrets, and not reach a new container.
"""

import asyncio
import inspect
import math
import os
from abc import abstractmethod
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    ItemsView,
    Iterator,
    KeysView,
    Mapping,
    ValuesView,
)
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Self, overload

from dkv import lowlevel
from dkv._compat.process_identity import ProcessIdentity, current_process
from dkv._text.missing_attribute import MissingAttribute
from dkv.client import (
    AsyncClient,
    AsyncWatch,
    Client,
    Code,
    Compacted,
    Event,
    Invalid,
    Rejected,
    Unavailable,
)
from dkv.recipes._base import (
    CURABLE_ERRORS,
    RETRY_DELAY_S,
    AsyncBackgroundRecipe,
    Key,
    RetryPause,
    describe_error,
    invoke,
    logger,
    to_bytes,
    to_text,
)
from dkv.recipes._blocking import (
    BackgroundRecipe,
    LogFailure,
    ThreadRetry,
    ThreadStarter,
    get_background,
    require_plain_function,
)
from dkv.recipes._snapshot import (
    REVISION_ADVICE,
    CacheChange,
    CacheSnapshot,
    CacheState,
    DecodeFailure,
    StateBuilder,
)

# Several rounds fit into `stale_after`, so that a leader election does not make the cache stale.
_ROUNDS_PER_PERIOD = 3
# A large batch is decoded in chunks, between which the event loop can renew leases.
_CHUNK_EVENTS = 500
# asyncio's timers stop while the machine is suspended, so look at the clock at least this often.
_MAX_SLEEP_S = 1.0

# Set while a thread runs a callback. A plain flag would stay set if the callback forks.
_callback_process: ContextVar[ProcessIdentity | None] = ContextVar("callback_process", default=None)
# The descriptions of the running caches that have `on_change`, by the cache's `id`.
_pending_fork_warnings: dict[int, str] = {}


def _warn_of_fork() -> None:
    """Warn once per cache, because a child that only awaits callbacks would never resume it."""
    for description in _pending_fork_warnings.copy().values():
        logger.warning(
            "%s does not call `on_change` in a forked child until the child uses the cache; "
            "if the child needs the calls, call `sync` there",
            description,
        )
    _pending_fork_warnings.clear()


if hasattr(os, "register_at_fork"):  # Windows cannot fork.
    os.register_at_fork(after_in_parent=_warn_of_fork, after_in_child=_pending_fork_warnings.clear)


def _is_in_event_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def _run_callback(callback: Callable[[], object]) -> None:
    """Call application code on a new thread, whose reads must not wait for the cache."""
    _callback_process.set(current_process())
    callback()


@dataclass(frozen=True)
class _Round:
    """A check that the cache is current. At `started_at`, the store was at most at `revision`."""

    number: int
    started_at: float
    revision: int


@dataclass(frozen=True)
class _NumberedSnapshot[T = bytes]:
    change_count: int
    snapshot: CacheSnapshot[T]


@dataclass(eq=False, repr=False)
class _AsyncSnapshots[T = bytes](AsyncIterator[CacheSnapshot[T]]):
    """The result of `snapshots`. Unlike a generator, it is not finished by a cancellation."""

    _wait_for_next: Callable[[int], Awaitable[_NumberedSnapshot[T] | None]]
    _seen_count: int = 0
    _is_closed: bool = False

    async def __anext__(self) -> CacheSnapshot[T]:
        if self._is_closed or not (latest := await self._wait_for_next(self._seen_count)):
            await self.aclose()
            raise StopAsyncIteration
        self._seen_count = latest.change_count
        return latest.snapshot

    async def aclose(self) -> None:
        """Stop the iteration."""
        self._is_closed = True


@dataclass(eq=False, repr=False)
class _Snapshots[T = bytes](Iterator[CacheSnapshot[T]]):
    """The result of `snapshots`. Unlike a generator, it is not finished by a signal's exception."""

    _wait_for_next: Callable[[int], _NumberedSnapshot[T] | None]
    _seen_count: int = 0
    _is_closed: bool = False

    def __next__(self) -> CacheSnapshot[T]:
        if self._is_closed or not (latest := self._wait_for_next(self._seen_count)):
            self.close()
            raise StopIteration
        self._seen_count = latest.change_count
        return latest.snapshot

    def close(self) -> None:
        """Stop the iteration."""
        self._is_closed = True


class _LiveMapping[T = bytes](Mapping[str, T]):
    """A mapping that serves each read, including a whole iteration, from one snapshot."""

    @abstractmethod
    def snapshot(self) -> CacheSnapshot[T]:
        """Return the current contents."""

    @property
    def store_revision(self) -> int:
        """The store's revision, up to which the contents include all changes."""
        return self.snapshot().store_revision

    if not TYPE_CHECKING:
        revision = MissingAttribute(REVISION_ADVICE)

    def __getitem__(self, key: str) -> T:
        return self.snapshot()[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self.snapshot())

    def __len__(self) -> int:
        return len(self.snapshot())

    @overload
    def get(self, key: str) -> T | None: ...
    @overload
    def get[DefaultT](self, key: str, default: T | DefaultT) -> T | DefaultT: ...
    def get(self, key: str, default: object = None) -> object:
        """Look up a key. This is the only read that works before the cache has loaded.

        Args:
            key: The text after the prefix.
            default: The result if the key does not exist, or the cache has not loaded yet.

        Returns:
            The decoded value, or `default`.

        Raises:
            DecodeFailed: An invalid value keeps the cache from starting.
        """
        try:
            return self[key]
        except KeyError, Unavailable:
            return default

    def keys(self) -> KeysView[str]:
        """Return the keys of the current snapshot."""
        return self.snapshot().keys()

    def values(self) -> ValuesView[T]:
        """Return the values of the current snapshot."""
        return self.snapshot().values()

    def items(self) -> ItemsView[str, T]:
        """Return the keys and values of the current snapshot."""
        return self.snapshot().items()


class AsyncCache[T = bytes](AsyncBackgroundRecipe, _LiveMapping[T]):
    """The asynchronous version of `Cache`, which describes the arguments.

    `decode` and the callbacks run in the event loop. The callbacks may be coroutine functions::

        async with AsyncCache(kv, "config/", decode=Settings) as config:
            print(config["web"].workers)

    In a forked child, its first use in an event loop resumes it. Reads cannot wait, so they return
    the inherited contents until it has caught up. Call `sync` to wait for that.
    """

    def __init__(
        self,
        kv: AsyncClient,
        prefix: Key,
        *,
        decode: Callable[[bytes], T] | type[T] = bytes,  # type: ignore[assignment]
        on_change: Callable[[CacheChange[T]], object] | None = None,
        on_error: Callable[[str, Exception], object] | None = None,
        on_stale: Callable[[bool], object] | None = None,
        stale_after: float = 10.0,
        skip_invalid: bool = False,
    ) -> None:
        self._prefix = lowlevel.check_prefix(to_bytes(prefix))
        super().__init__(kv, f"cache of {to_text(self._prefix)!r}")
        if not 0 < stale_after < math.inf:
            raise Invalid(
                Code.BAD_REQUEST,
                f"`stale_after` is {stale_after}; pass a positive number of seconds",
            )
        if not callable(decode) or inspect.iscoroutinefunction(decode):
            raise TypeError("`decode` is not a plain function; pass one that takes bytes")
        # These would fail silently: `str(b"a")` is "b'a'", and `bool(b"false")` is True.
        if decode in (str, bool):
            raise TypeError(
                f"`decode={decode.__name__}` does not parse bytes; "
                "pass `bytes.decode` for text, or `json.loads` for true and false"
            )
        # The constructor of a pydantic model takes fields, not bytes.
        parser: Any = getattr(decode, "model_validate_json", decode)
        self._decode: Callable[[bytes], T] = parser
        self._on_change = on_change
        self._on_error = on_error
        self._on_stale = on_stale
        self._stale_after = stale_after
        self._skip_invalid = skip_invalid
        self._pause = RetryPause(kv, f"update the {self._description}")
        self._threads: ThreadStarter | None = None
        self._thread_retry = ThreadRetry(kv, self._description)
        self._accepts: Callable[[bytes], bool] | None = None
        self._state: CacheState[T] | None = None
        self._change_count = 0
        self._watch: AsyncWatch | None = None
        self._cursor = b""  # Empty if the keys must be loaded.
        # Whether the contents may include writes that the cluster has lost.
        self._has_lost_writes = False
        self._round_count = 0
        # The last round whose revision the cache has reached.
        self._confirmed = _Round(number=0, started_at=-math.inf, revision=0)
        self._is_sync_requested = False
        self._is_reported_stale = False
        self._is_logged_stale = False
        # Whether the task was started by a use after a fork, rather than by `start`.
        self._is_resumed = False
        # From that use until the cache is current, or has taken too long.
        self._is_catching_up = False

    def _use_threads(self, threads: ThreadStarter) -> None:
        """Run `decode` and the callbacks on other threads, for a blocking cache."""
        self._threads = threads

    def _filter_keys(self, accepts: Callable[[bytes], bool]) -> None:
        """Ignore the keys for which a function returns False."""
        self._accepts = accepts

    @property
    def running(self) -> bool:
        """Whether the cache has started and not stopped. After a fork, this resumes it."""
        if self._is_inherited and _is_in_event_loop():
            self._resume()
        return super().running

    @property
    def stale(self) -> bool:
        """Whether the cache is stopped, loading or held back, or may lag by over `stale_after`."""
        return (
            not self.running or self._is_blocked or self._age(self._confirmed) >= self._stale_after
        )

    @property
    def errors(self) -> Mapping[str, Exception]:
        """For each key whose stored value is invalid, the exception that `decode` raised."""
        state = self._read_state()
        return CacheSnapshot(state.errors, state.revision)

    async def start(self, *, wait: bool = True) -> Self:
        """Load the keys and begin to follow them, as `async with` does.

        If this fails or is cancelled, nothing keeps running, and you can call it again.

        Args:
            wait: If false, return at once, even if the cluster is down. The cache then retries
                its first requests in the background, and logs why they fail.

        Returns:
            The cache.

        Raises:
            DecodeFailed: A stored value is invalid.
            Invalid: This process has already started the cache.
            RequestError: The first requests failed, or the client is closed.
        """
        lowlevel.claim_loop(self._kv)
        if self._is_inherited or self._is_resumed:
            self._is_resumed = False
            await self.close()
        return await super().start(wait=wait)

    def snapshot(self) -> CacheSnapshot[T]:
        """Get the current contents in constant time, to read several keys at one revision.

        Returns:
            A mapping that never changes.

        Raises:
            Invalid: The cache has never been started, or must resume after a fork but the caller
                is not in an event loop.
            Unavailable: It was started without waiting, and has not loaded yet.
            DecodeFailed: An invalid value keeps it from starting.
        """
        return self._read_state().snapshot(self._description)

    async def sync(self, timeout: float | None = None) -> bool:
        """Wait until all writes acknowledged before this call are applied and reported.

        If an invalid value holds them back, this does not wait for its repair. Check `stale`.

        Args:
            timeout: Seconds to wait, or None to wait forever.

        Returns:
            False if the timeout expired.

        Raises:
            Rejected: The cache has stopped.
            DecodeFailed: An invalid value keeps it from starting.
        """
        lowlevel.claim_loop(self._kv)
        earlier_rounds = self._round_count
        self._is_sync_requested = True
        if self._watch is not None:
            await self._watch.close()
        return await self._wait_for_contents(
            lambda: self._confirmed.number > earlier_rounds, timeout
        )

    async def wait_for_revision(self, revision: int, timeout: float | None = None) -> bool:
        """Wait until the cache has reached a revision.

        If an invalid value holds it back, this does not wait for the repair. Check `stale`.

        Args:
            revision: For example, the `mod_revision` of a put. A revision that changes nothing
                under the prefix may take a third of `stale_after` to arrive.
            timeout: Seconds to wait, or None to wait forever.

        Returns:
            False if the timeout expired.

        Raises:
            Rejected: The cache has stopped.
            DecodeFailed: An invalid value keeps it from starting.
        """
        self._check_can_load()
        return await self._wait_for_contents(
            lambda: self._state and self._state.revision >= revision and not self._has_lost_writes,
            timeout,
        )

    async def _wait_for_contents(
        self, condition: Callable[[], object], timeout: float | None
    ) -> bool:
        if is_reached := await self._wait_until(condition, timeout):
            self._loaded_state().snapshot(self._description)
        return is_reached

    def snapshots(self) -> AsyncIterator[CacheSnapshot[T]]:
        """Follow the contents until the cache is closed.

        Returns:
            An iterator that gives a snapshot as soon as the cache has loaded, and then after each
            change. A slow consumer skips to the latest. It continues after a cancelled wait, until
            you call its `aclose`. If an error stops the cache, it raises that error.
        """
        return _AsyncSnapshots(self._next_snapshot)

    async def _next_snapshot(self, seen_count: int) -> _NumberedSnapshot[T] | None:
        if (seen_count or self._is_loading) and not await self._wait_for_change(seen_count):
            return None
        return _NumberedSnapshot(self._change_count, self.snapshot())

    async def _wait_for_change(self, seen_count: int) -> bool:
        """Return True once there is a change or a block to report, or False if closed first."""
        await self._wait_until(
            lambda: self._change_count != seen_count or self._cannot_start or not self.running
        )
        if self._error is not None:
            raise self._error
        return self.running

    @property
    def _is_loading(self) -> bool:
        """Whether the cache was started without waiting, and has no contents yet."""
        return self._is_ready and self._state is None

    @property
    def _is_blocked(self) -> bool:
        return self._state is not None and bool(self._state.blocking_keys)

    @property
    def _cannot_start(self) -> bool:
        return self._state is not None and self._state.served is None

    def _read_state(self) -> CacheState[T]:
        """Return the state for a read by the application, which is never stale without a log."""
        # `_monitor_staleness` cannot report that its own task or event loop has stopped.
        if self._is_ready and self.stale:
            self._check_not_inherited()
            if self._confirmed.number or not self.running:  # The first load may take a moment.
                self._log_staleness(is_stale=True)
        return self._loaded_state()

    def _loaded_state(self) -> CacheState[T]:
        if self._state is None:
            self._check_can_load()
            raise Unavailable(
                Code.CONNECTION_LOST,
                f"{self._description} has not loaded yet; wait for it with `sync`, or use "
                "`get(key, default)`. If this persists, the logger `dkv.recipes` says why",
            )
        return self._state

    def _check_can_load(self) -> None:
        if self._state is None and not self._is_ready:
            raise Invalid(
                Code.BAD_REQUEST,
                f"{self._description} is not loaded; use it in a `with` block or call `start`",
            )

    def _age(self, round_: _Round) -> float:
        return lowlevel.current_time(self._kv) - round_.started_at

    # -- resuming after a fork -------------------------------------------------------------------
    def _resume(self) -> None:
        lowlevel.claim_loop(self._kv)
        self._is_resumed = True
        self._is_catching_up = not self._is_loading
        try:
            self._start_task()
        except Rejected:  # The client is closed.
            self._cancel_resume()

    def _cancel_resume(self) -> None:
        self._is_closed = True
        self._is_catching_up = False

    async def _catch_up(self) -> None:
        """Resume after a fork, and wait for a limited time until the cache is current."""
        await self._wait_briefly(lambda: not self.running or not self._is_catching_up)
        self._is_catching_up = False
        self._notify()

    async def _wait_briefly(self, condition: Callable[[], object]) -> None:
        await self._wait_until(condition, min(self._stale_after, self._kv.timeout))

    # -- following the store ---------------------------------------------------------------------
    async def _run(self) -> None:
        if self._on_change is not None:
            _pending_fork_warnings[id(self)] = self._description
        try:
            async with self._child_task(self._monitor_staleness()):
                while True:
                    await self._run_round()
        except Exception:
            if self._is_ready:
                self._withdraw_confirmation()
                await self._report_staleness()
            raise
        finally:
            _pending_fork_warnings.pop(id(self), None)

    async def _run_round(self) -> None:
        try:
            round_ = await self._begin_round()
            await self._follow(round_)
            # A watch reports revisions that leave its keys alone only when it starts, and after
            # long pauses. If it falls silent short of the round's revision, start another.
            while self._confirmed is not round_ and self._time_left(round_) > 0:
                await self._follow(round_)
        except Compacted as error:
            # An ordinary compaction removes only history, so the contents are merely behind.
            if error.oldest_revision <= self._loaded_state().revision + 1:
                self._distrust_contents("the cluster no longer has the history that it followed")
            self._cursor = b""
        except CURABLE_ERRORS as error:
            if not self._is_ready:
                raise
            await self._pause.after(error)

    async def _begin_round(self) -> _Round:
        self._round_count += 1
        self._is_sync_requested = False
        started_at = lowlevel.current_time(self._kv)
        # Finding a new watch's position is a linearizable read that touches no keys.
        async with self._kv.watch(prefix=self._prefix, progress=True) as watch:
            progress = await anext(watch)
        # Only this task advances the cache, so it had reached its revision before the read began.
        if self._state is not None and progress.store_revision < self._state.revision:
            self._distrust_contents(f"the cluster is back at revision {progress.store_revision}")
        return _Round(self._round_count, started_at, progress.store_revision)

    def _distrust_contents(self, evidence: str) -> None:
        """Become stale until all keys have been loaded again."""
        if not self._has_lost_writes:
            logger.warning(
                "%s is at revision %d, but %s, as after a restore or a rollback; loading it again",
                self._description,
                self._loaded_state().revision,
                evidence,
            )
        self._has_lost_writes = True
        self._cursor = b""
        self._withdraw_confirmation()

    def _withdraw_confirmation(self) -> None:
        self._confirmed = replace(self._confirmed, started_at=-math.inf)
        self._notify()

    def _time_left(self, round_: _Round) -> float:
        return self._stale_after / _ROUNDS_PER_PERIOD - self._age(round_)

    async def _follow(self, round_: _Round) -> None:
        """Catch up with the round's revision, and then apply changes until the round ends."""
        is_load = not self._cursor
        async with self._kv.watch(
            prefix=self._prefix, cursor=self._cursor, initial=is_load, progress=True
        ) as watch:
            # The first batch also reveals whether the cluster still has the cursor's history.
            await self._apply_next_batch(watch, timeout=None)
            while self._loaded_state().revision < round_.revision:
                if not await self._apply_next_batch(watch, RETRY_DELAY_S):
                    return
            if not self._is_ready:
                self._loaded_state().snapshot(self._description)
            self._confirmed = round_
            self._pause.record_success()
            self._is_catching_up = False
            self._set_ready()
            if is_load:
                # This watch would reload by itself, and hide the reason until it has finished.
                return
            # From here on, `sync` may close the watch to end the round early.
            self._watch = watch
            while not self._is_sync_requested and (timeout := self._time_left(round_)) > 0:
                await self._apply_next_batch(watch, timeout)

    async def _apply_next_batch(self, watch: AsyncWatch, timeout: float | None) -> bool:
        """Publish and report the next events. Return False if none arrive in time."""
        # A batch holds whole revisions, or all keys followed by a progress event.
        events = await watch.batch(timeout)
        if not events:
            return False
        cursor = watch.cursor
        builder = StateBuilder(
            self._state or CacheState(),
            self._prefix,
            self._decode,
            can_exit=self._threads is None,
            is_strict=not self._skip_invalid,
        )
        if not self._cursor:
            builder.add([Event("reset")])
        await self._decode_events(builder, events)
        state, change = builder.finish(events[-1].store_revision)
        previous = self._state, self._cursor, self._change_count
        self._state = state
        self._cursor = cursor
        self._has_lost_writes = False
        self._change_count += change is not None
        self._notify()
        try:
            for failure in builder.failures:
                await self._report_failure(failure)
            if change is not None:
                await self._call_back("on_change", self._on_change, change)
        except RuntimeError:
            if not self._is_ready:  # `start` got no thread. Its next call must report this batch.
                self._state, self._cursor, self._change_count = previous
            raise
        return True

    async def _decode_events(self, builder: StateBuilder[T], events: list[Event]) -> None:
        changes = [event for event in events if event.kind != "progress"]
        if accepts := self._accepts:
            changes = [event for event in changes if event.kind != "put" or accepts(event.key)]
        for start in range(0, len(changes), _CHUNK_EVENTS):
            chunk = changes[start : start + _CHUNK_EVENTS]
            if self._threads is None:
                await invoke(builder.add, chunk)
            else:
                # The builder keeps the errors of `decode`. What it raises must stop the cache.
                errors: list[Exception] = []
                await self._call_in_thread(partial(builder.add, chunk), errors.append)
                if errors:
                    raise errors.pop()
            await asyncio.sleep(0)

    async def _call_in_thread(self, function: Callable[[], object], log: LogFailure) -> None:
        """Run application code. Like an outage, a shortage of threads fails only `start`."""
        assert self._threads is not None
        start = partial(self._threads.start, partial(_run_callback, function), log)
        while (call := self._thread_retry.attempt(start) if self._is_ready else start()) is None:
            await self._thread_retry.pause()
        await call

    # -- reporting -------------------------------------------------------------------------------
    async def _monitor_staleness(self) -> None:
        await self._wait_until(lambda: self._is_ready)
        if self._is_catching_up:
            await self._catch_up()
        else:
            # A start without waiting is no reason for an alarm, unless the load fails to follow.
            await self._wait_briefly(lambda: self._confirmed.number)
        while True:
            fresh_for = self._stale_after - self._age(self._confirmed)
            timeout = None if self._is_reported_stale else min(fresh_for + 0.001, _MAX_SLEEP_S)
            await self._wait_until(lambda: self.stale != self._is_reported_stale, timeout)
            await self._report_staleness()

    async def _report_staleness(self) -> None:
        is_stale = self.stale
        self._log_staleness(is_stale=is_stale)
        if is_stale != self._is_reported_stale:
            self._is_reported_stale = is_stale
            await self._call_back("on_stale", self._on_stale, is_stale)

    def _log_staleness(self, *, is_stale: bool) -> None:
        if is_stale == self._is_logged_stale:
            return
        self._is_logged_stale = is_stale
        state = self._state
        if state is None:
            contents = "only the defaults of `get`"
        elif state.served is None:
            contents = "nothing"
        else:
            contents = f"revision {state.served_revision}"
        if is_stale:
            reason = ""
            if not self.running:
                reason = ", because it, its client or its event loop has stopped"
            elif state and state.blocking_keys:
                reason = f", because {state.describe_block()}"
            logger.warning("%s is stale%s; it serves %s", self._description, reason, contents)
        else:
            logger.info("%s is up to date again at %s", self._description, contents)

    async def _report_failure(self, failure: DecodeFailure) -> None:
        effect = "ignores"
        if failure.key in self._loaded_state().blocking_keys:
            effect = "cannot start with" if self._cannot_start else "is held back by"
        log = logger.debug if failure.is_internal else logger.warning
        # Log only the error's type, because the messages of pydantic and `int` quote their input.
        log(
            "%s %s the invalid value of %r at revision %d (%s); store a valid value",
            self._description,
            effect,
            failure.key,
            failure.revision,
            failure.error_name,
        )
        await self._call_back("on_error", self._on_error, failure.key, failure.error)

    async def _call_back(
        self, name: str, callback: Callable[..., object] | None, *args: object
    ) -> None:
        if callback is None:
            return
        if self._threads is not None:
            await self._call_in_thread(partial(callback, *args), partial(self._log_failure, name))
            return
        # `gather` runs the callback as a separate task. It can then neither stop the cache by
        # awaiting something that was cancelled, nor swallow the cache's own cancellation.
        (result,) = await asyncio.gather(invoke(callback, *args), return_exceptions=True)
        if isinstance(result, BaseException):
            self._log_failure(name, result)

    def _log_failure(self, name: str, error: BaseException) -> None:
        logger.error("%s: `%s` raised %s", self._description, name, describe_error(error))


class Cache[T = bytes](BackgroundRecipe[AsyncCache[T]], _LiveMapping[T]):
    """A thread-safe, read-only mapping that follows the keys under a prefix.

    Starting it loads all keys. Reads never contact the cluster, so they work during an outage::

        with Cache(kv, "config/", decode=json.loads) as config:
            print(config["web"]["workers"])  # From the key "config/web".

    The cache applies whole revisions, in order. After a compaction, a restore or a rollback of the
    cluster's data, it loads the keys again, and replaces its contents in one step. Use `snapshot`
    to read several keys consistently.

    `decode` and the callbacks run on separate threads. The cache applies no further changes until
    `on_change` and `on_error` have returned, so they must not wait for it, as `sync` does. An
    exception in a callback is logged, and the cache continues.

    After `start(wait=False)`, the cache is stale until it has loaded. Meanwhile, `get` returns its
    default, and other reads raise `Unavailable`.

    While `decode` rejects a value, a running cache is held back: it keeps its last valid snapshot,
    and is stale. Once every such key is corrected or deleted, it applies all changes at once. A
    starting cache has nothing to keep, so `start` raises `DecodeFailed`. After `start(wait=False)`,
    its reads and waits raise that instead, even `get` and `sync`.

    Hidden names, locks, registered instances and the records of schedules never have these effects.
    If such a key's value is invalid, the key keeps its last valid value, or is absent. Nor do
    Consul's empty folder keys hold a cache back, but a setting with a TTL does.

    In a forked child, its first use resumes it. If it had loaded, reads then wait until it has
    caught up, for at most `stale_after` or the client's timeout, whichever is shorter.

    To know whether it is stale, a cache sends about 12 small requests per `stale_after`. With less
    than 6 seconds, the failure of one node can make it briefly stale. After a restore, it is stale
    until it has loaded all keys again, and its revision may decrease. If a restored value is
    invalid, it keeps the snapshot from before. Once the cache, its client or its event loop is
    closed, it keeps its contents and stays stale.

    Args:
        kv: The client, which needs read access to the prefix.
        prefix: The prefix, such as "config/", or a `RawPrefix`. The mapping's keys are the text
            after it. Bytes that are not UTF-8 are represented as by the error handler
            "surrogateescape".
        decode: A callable that converts a value's bytes, or a pydantic model for JSON values. It
            rejects a value by raising. Readers share the result, and must not modify it.
        on_change: Called with a `CacheChange` for the initial contents, for which `start` waits,
            and then whenever they change. Revisions that arrive together cause one call.
        on_error: Called with the key and the exception if `decode` raises.
        on_stale: Called with True when the cache becomes stale, and with False when it recovers.
        stale_after: The number of seconds by which the cache may lag before `stale` is true.
        skip_invalid: Whether to start and continue even if values are invalid. Their keys then keep
            their last valid value, or are absent. This suits independent records, but not settings.

    Raises:
        Invalid: `prefix` is a bare name, such as "config", or `stale_after` is not positive.
    """

    def __init__(
        self,
        kv: Client,
        prefix: Key,
        *,
        decode: Callable[[bytes], T] | type[T] = bytes,  # type: ignore[assignment]
        on_change: Callable[[CacheChange[T]], object] | None = None,
        on_error: Callable[[str, Exception], object] | None = None,
        on_stale: Callable[[bool], object] | None = None,
        stale_after: float = 10.0,
        skip_invalid: bool = False,
    ) -> None:
        background = get_background(kv, self)
        for callback in filter(None, (on_change, on_error, on_stale)):
            require_plain_function(callback)
        inner = AsyncCache(
            background.kv,
            prefix,
            decode=decode,
            on_change=on_change,
            on_error=on_error,
            on_stale=on_stale,
            stale_after=stale_after,
            skip_invalid=skip_invalid,
        )
        super().__init__(background, inner)
        self._inner._use_threads(ThreadStarter(background))

    def _prepare_callbacks(self) -> None:
        if self._inner._owner_process != current_process():
            # Gunicorn applies gevent's patches after the fork, and callbacks then need greenlets.
            self._inner._use_threads(ThreadStarter(self._background))

    def _resume_after_fork(self) -> None:
        """In a forked child, resume the cache and let it catch up. Otherwise, do nothing."""
        if self._inner._is_inherited:
            self._prepare_callbacks()
        elif not self._inner._is_catching_up or _callback_process.get() == current_process():
            return
        try:
            self._background.run(self._inner._catch_up)
        except Rejected:
            # Either the client is closed, or the caller is the background thread, such as in a log
            # handler, and cannot wait.
            if self._inner._is_inherited:
                self._inner._cancel_resume()

    @property
    def running(self) -> bool:
        """Whether the cache has started and not stopped. After a fork, this resumes it."""
        self._resume_after_fork()
        return self._inner.running

    @property
    def stale(self) -> bool:
        """Whether the cache is stopped, loading or held back, or may lag by over `stale_after`."""
        self._resume_after_fork()
        return self._inner.stale

    @property
    def errors(self) -> Mapping[str, Exception]:
        """For each key whose stored value is invalid, the exception that `decode` raised."""
        self._resume_after_fork()
        return self._inner.errors

    def snapshot(self) -> CacheSnapshot[T]:
        """Get the current contents in constant time, to read several keys at one revision.

        Returns:
            A mapping that never changes.

        Raises:
            Invalid: The cache has never been started.
            Unavailable: It was started without waiting, and has not loaded yet.
            DecodeFailed: An invalid value keeps it from starting.
        """
        self._resume_after_fork()
        return self._inner.snapshot()

    def sync(self, timeout: float | None = None) -> bool:
        """Wait until all writes acknowledged before this call are applied and reported.

        If an invalid value holds them back, this does not wait for its repair. Check `stale`.

        Args:
            timeout: Seconds to wait, or None to wait forever.

        Returns:
            False if the timeout expired.

        Raises:
            Rejected: The cache has stopped.
            DecodeFailed: An invalid value keeps it from starting.
        """
        self._prepare_callbacks()
        return self._background.run(self._inner.sync, timeout)

    def wait_for_revision(self, revision: int, timeout: float | None = None) -> bool:
        """Wait until the cache has reached a revision.

        If an invalid value holds it back, this does not wait for the repair. Check `stale`.

        Args:
            revision: For example, the `mod_revision` of a put. A revision that changes nothing
                under the prefix may take a third of `stale_after` to arrive.
            timeout: Seconds to wait, or None to wait forever.

        Returns:
            False if the timeout expired.

        Raises:
            Rejected: The cache has stopped.
            DecodeFailed: An invalid value keeps it from starting.
        """
        self._prepare_callbacks()
        return self._background.run(self._inner.wait_for_revision, revision, timeout)

    def snapshots(self) -> Iterator[CacheSnapshot[T]]:
        """Follow the contents until the cache is closed.

        Returns:
            An iterator that gives a snapshot as soon as the cache has loaded, and then after each
            change. A slow consumer skips to the latest. It continues after an interrupted wait,
            until you call its `close`. If an error stops the cache, it raises that error.
        """
        return _Snapshots(self._next_snapshot)

    def _next_snapshot(self, seen_count: int) -> _NumberedSnapshot[T] | None:
        if (seen_count or self._inner._is_loading) and not self._wait_for_change(seen_count):
            return None
        # Count first, so that a concurrent change is at worst delivered twice.
        return _NumberedSnapshot(self._inner._change_count, self.snapshot())

    def _wait_for_change(self, seen_count: int) -> bool:
        self._resume_after_fork()
        # Closing the client is a normal way to stop.
        with suppress(Rejected):
            return self._background.run(self._inner._wait_for_change, seen_count)
        if self.error is not None:
            raise self.error
        return False
