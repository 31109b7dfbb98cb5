"""Transactions, leases, watches and locks of the reference client, written from docs/protocol.md.

Each recipe is a generator that yields an operation and receives its result, or yields None to wait.
The `has_fault` branches are deliberate bugs that the conformance kit must detect.
"""

import random
import time
from collections.abc import Generator
from contextlib import suppress
from typing import Any

import msgpack

from tests.system.conformance.faults import has_fault

Op = tuple[Any, ...]
JsonObject = dict[str, Any]
type Recipe[T] = Generator[Op | None, Any, T]
# The optional features that this client announces to the kit.
OFFERS = ("txn", "lease", "watch", "lock")
COMMANDS = (*OFFERS, "held", "release")
WAIT_MS = 500  # A long poll must return before the client's attempt timeout.


class OperationError(Exception):
    """An operation failed. `error` has the form that is reported to the conformance kit."""

    def __init__(self, error: JsonObject) -> None:
        super().__init__(error)
        self.error = error


def prefix_end(prefix: bytes) -> bytes:
    """Return the first key after those that begin with `prefix`; empty if there is none."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes((stem[-1] + 1,)) if stem else b""


def txn(when: list[Op], then: list[Op], otherwise: list[Op]) -> Op:
    return "txn", msgpack.packb((when, then, otherwise))


def watch(prefix: bytes, revision: int, count: int) -> Recipe[list[Any]]:
    """Return `count` events from `revision` on, or from now if `revision` is 0."""
    events: list[Any] = []
    cursor = b""
    while len(events) < count:
        try:
            poll = "watch", prefix, prefix_end(prefix), revision, cursor, WAIT_MS
            batch, cursor, progress_revision, *_ = yield poll
        except OperationError as failure:
            if failure.error["code"] != "compacted" or not has_fault("skips_compacted_events"):
                raise
            revision = failure.error["oldest_revision"]
            cursor = b""
            continue
        events += [event[:3] for event in batch]
        revision = 0
        if has_fault("resumes_at_a_revision"):
            revision = progress_revision + 1
            cursor = b""
        if has_fault("resumes_after_its_last_event") and batch:
            _key, _value, last_revision = events[-1]
            revision = last_revision + 1
            cursor = b""
    return events[:count]


class Lease:
    def __init__(self, ttl_ms: int) -> None:
        self.id = random.randrange(1, 2**62)
        self.ttl_ms = ttl_ms
        # When the grant, or the latest successful renewal, was sent.
        self.sent_at = time.monotonic()
        self.is_lost = False

    @property
    def is_held(self) -> bool:
        is_expired = time.monotonic() > self.sent_at + 0.9 * self.ttl_ms / 1_000
        return not self.is_lost and (not is_expired or has_fault("ignores_local_lease_expiry"))

    def renew(self) -> Recipe[None]:
        fraction = 0.95 if has_fault("renews_late") else 1 / 3
        due_at = self.sent_at + fraction * self.ttl_ms / 1_000
        while self.is_held or has_fault("renews_lost_lease"):
            if (now := time.monotonic()) < due_at:
                yield None
                continue
            due_at = now + fraction * self.ttl_ms / 1_000
            with suppress(OperationError):
                if not (yield "lease_renew", self.id) and not has_fault("ignores_zero_ttl"):
                    self.is_lost = True
                elif self.is_held:
                    self.sent_at = (
                        time.monotonic() if has_fault("starts_ttl_at_renewal_reply") else now
                    )

    def release(self) -> Recipe[None]:
        self.is_lost = True
        if not has_fault("never_revokes"):
            with suppress(OperationError):
                yield "lease_revoke", self.id


class Contender(Lease):
    """An entry in a lock's queue: the key NAME/LEASE_ID. The oldest entry holds the lock."""

    def __init__(self, name: bytes, ttl_ms: int, lease: int) -> None:
        """Use the given lease id, or a random id if `lease` is 0."""
        super().__init__(ttl_ms)
        self.id = lease or self.id
        self.prefix = name + b"/"
        self.key = b"%b/%x" % (name, self.id)
        self.create_revision = 0
        self.version = 1

    def _queue_op(self) -> Op:
        """Return the operation that finds this contender's predecessor."""
        return "lock_queue", self.prefix.removesuffix(b"/"), self.create_revision

    @property
    def fence(self) -> list[Op]:
        """The compares that succeed only if this contender has stayed in the queue."""
        # Each compare is keyed by the fault that omits it. Detaching the key from its lease and
        # attaching it again takes two puts, which the version compare detects.
        compares = {
            "fences_without_created": ("create_revision", "=", self.create_revision, self.key),
            "fences_without_lease": ("lease", "=", self.id, self.key),
            "fences_without_version": ("version", "<", self.version + 2, self.key),
        }
        return [compare for fault, compare in compares.items() if not has_fault(fault)]

    def enqueue(self) -> Recipe[tuple[Any, int]]:
        """Join the queue, and return its summary and the revision."""
        then = [
            ("lease_grant", self.id, self.ttl_ms),
            ("put", self.key, b"", None, self.id),
            self._queue_op(),
        ]
        _succeeded, results, self.create_revision, *_ = yield txn([], then, [])
        return results[2], self.create_revision

    def wait(self, queue: Any, revision: int, deadline: float) -> Recipe[bool]:
        """Wait to reach the head of the queue. Returns False on timeout or loss of the key."""
        _length, _holder, predecessor = queue
        while predecessor and not has_fault("ignores_predecessor"):
            key = b"%b%x" % (self.prefix, predecessor)
            yield from self._wait_for_departure(key, revision, deadline)
            if time.monotonic() >= deadline or not self.is_held:
                return False
            if has_fault("skips_queue_recheck"):
                break
            fence = [] if has_fault("reads_queue_without_a_fence") else self.fence
            is_queued, results, revision, *_ = yield (
                "read_txn",
                txn(fence, [self._queue_op()], [])[1],
            )
            if not is_queued:
                return False
            _length, _holder, predecessor = results[0]
        return True

    def _wait_for_departure(self, key: bytes, revision: int, deadline: float) -> Recipe[None]:
        """Watch until `key` leaves the queue, the deadline passes, or our lease is lost."""
        position: Op = revision + 1, b""
        while self.is_held and time.monotonic() < deadline:
            events, cursor, *_ = yield "watch", key, key + b"\0", *position, WAIT_MS
            position = 0, cursor
            for (
                _key,
                value,
                _revision,
                _created,
                version,
                _author,
                _timestamp_ms,
                lease,
                *_,
            ) in events:
                is_contender = key == b"%b%x" % (self.prefix, lease) or has_fault(
                    "sees_only_deletes"
                )
                if value is None or not is_contender:
                    return
                if key == self.key:
                    self.version = version

    def monitor_key(self) -> Recipe[None]:
        with suppress(OperationError):
            yield from self._wait_for_departure(self.key, self.create_revision, float("inf"))
        self.is_lost |= not has_fault("ignores_loss_of_own_key")

    def release(self) -> Recipe[None]:
        yield from super().release()
        if not has_fault("only_revokes"):
            with suppress(OperationError):
                yield "delete", self.key


class Recipes:
    """Executes the kit's multi-step commands. The caller must run the recipes in `background`."""

    def __init__(self) -> None:
        self.lease: Lease | None = None
        self.background: list[Recipe[None]] = []

    def execute(self, command: JsonObject) -> Recipe[JsonObject]:
        """Execute a command and return its result."""
        match command["op"]:
            case "txn":
                return (yield from self._txn(command))
            case "watch":
                revision = command["after"] + 1 if "after" in command else 0
                events = yield from watch(
                    bytes.fromhex(command["prefix"]), revision, command["count"]
                )
                return {"events": events}
            case "lease":
                lease = Lease(command["ttl_ms"])
                yield "lease_grant", lease.id, lease.ttl_ms
                if has_fault("starts_ttl_at_grant_reply"):
                    lease.sent_at = time.monotonic()
                self.lease = lease
                self.background.append(lease.renew())
            case "lock":
                return {"token": (yield from self._lock(command))}
            case "held":
                return {"held": self.lease is not None and self.lease.is_held}
            case "release" if self.lease is not None:
                lease = self.lease
                self.lease = None
                yield from lease.release()
        return {}

    def _txn(self, command: JsonObject) -> Recipe[JsonObject]:
        key = bytes.fromhex(command["key"])
        value = bytes.fromhex(command["value"])
        when: list[Op] = (
            [("mod_revision", "=", command["expected"], key)] if "expected" in command else []
        )
        # "guard" makes the transaction conditional on holding the lock.
        if command.get("guard"):
            assert isinstance(self.lease, Contender)
            when += self.lease.fence
        succeeded, results, revision, *_ = yield txn(when, [("put", key, value)], [("get", key)])
        if succeeded or has_fault("ignores_failed_compare"):
            return {"succeeded": True, "store_revision": revision}
        return {
            "succeeded": False,
            "store_revision": revision,
            "value": results[0] and results[0][0],
        }

    def _lock(self, command: JsonObject) -> Recipe[int]:
        deadline = time.monotonic() + command["wait_ms"] / 1_000
        lease = 0
        while True:
            contender = Contender(bytes.fromhex(command["key"]), command["ttl_ms"], lease)
            lease = contender.id if has_fault("requeues_with_same_lease") else 0
            try:
                queue, revision = yield from contender.enqueue()
                self.background.append(contender.renew())
                is_first = yield from contender.wait(queue, revision, deadline)
            except OperationError:
                if not has_fault("skips_cleanup_after_error"):
                    yield from contender.release()
                raise
            if is_first:
                self.lease = contender
                self.background.append(contender.monitor_key())
                return (
                    contender.id
                    if has_fault("uses_lease_id_as_token")
                    else contender.create_revision
                )
            if not has_fault("stays_in_the_queue"):
                yield from contender.release()
            if time.monotonic() >= deadline:
                return 0
