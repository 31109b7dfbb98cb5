"""Transactions, leases, watches and locks of the reference client, written from docs/protocol.md.

Each is a generator. It yields an operation and is sent its result, or yields None to let time pass.
"""

import random
import time
from collections.abc import Generator
from contextlib import suppress
from typing import Any, TypeVar

import msgpack

from tests.system.conformance.faults import has

T = TypeVar("T")
Op = tuple[Any, ...]
Line = dict[str, Any]
Steps = Generator[Op | None, Any, T]
OFFERS = ("txn", "lease", "watch", "lock")
COMMANDS = (*OFFERS, "held", "release")
WAIT_MS = 500  # of a poll: less than the silence that this client allows any call


class Failed(Exception):
    """An operation ended with this error of the driver."""

    def __init__(self, error: Line) -> None:
        super().__init__(error)
        self.error = error


def after(prefix: bytes) -> bytes:
    """Return the first key after those that begin with `prefix`; empty if there is none."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes((stem[-1] + 1,)) if stem else b""


def txn(when: list[Op], then: list[Op], otherwise: list[Op]) -> Op:
    return "txn", msgpack.packb((when, then, otherwise))


def watch(prefix: bytes, revision: int, count: int) -> Steps[list[Any]]:
    """Return the first events from `revision` on; 0: from now."""
    events: list[Any] = []
    cursor = b""
    while len(events) < count:
        try:
            poll = "watch", prefix, after(prefix), revision, cursor, WAIT_MS
            found, cursor, through, _whole = yield poll
        except Failed as failed:
            if failed.error["code"] != "compacted" or not has("skips_what_is_compacted"):
                raise
            revision = failed.error["first"]
            cursor = b""
            continue
        events += [event[:3] for event in found]
        revision = 0
        if has("resumes_at_a_revision"):
            revision = through + 1
            cursor = b""
        if has("resumes_after_its_last_event") and found:
            revision = found[-1][2] + 1
            cursor = b""
    return events[:count]


class Lease:
    def __init__(self, ttl_ms: int) -> None:
        self.id = random.randrange(1, 2**62)
        self.ttl_ms = ttl_ms
        self.sent_at = time.monotonic()
        self.is_over = False

    @property
    def is_held(self) -> bool:
        is_late = time.monotonic() > self.sent_at + 0.9 * self.ttl_ms / 1_000
        return not self.is_over and (not is_late or has("waits_for_a_verdict"))

    def renew(self) -> Steps[None]:
        share = 0.95 if has("renews_late") else 1 / 3
        due_at = self.sent_at + share * self.ttl_ms / 1_000
        while self.is_held or has("renews_what_is_lost"):
            if (now := time.monotonic()) < due_at:
                yield None
                continue
            due_at = now + share * self.ttl_ms / 1_000
            with suppress(Failed):
                if not (yield "renew", self.id) and not has("takes_zero_for_a_ttl"):
                    self.is_over = True
                elif self.is_held:
                    self.sent_at = time.monotonic() if has("counts_from_the_answer") else now

    def end(self) -> Steps[None]:
        self.is_over = True
        if not has("lets_it_expire"):
            with suppress(Failed):
                yield "revoke", self.id


class Contender(Lease):
    """One place in the queue of a lock."""

    def __init__(self, name: bytes, ttl_ms: int, lease: int) -> None:
        """With `lease` 0 it draws one."""
        super().__init__(ttl_ms)
        self.id = lease or self.id
        self.prefix, self.key = name + b"/", b"%b/%x" % (name, self.id)
        self.list = "list", self.prefix, after(self.prefix), *[None] * 6, True
        self.created = 0
        self.version = 1

    @property
    def fence(self) -> list[Op]:
        compares = {
            "fences_without_created": ("created", "=", self.created, self.key),
            "fences_without_lease": ("lease", "=", self.id, self.key),
            "fences_without_version": ("version", "<", self.version + 2, self.key),
        }
        return [compare for fault, compare in compares.items() if not has(fault)]

    def enter(self) -> Steps[tuple[Any, int]]:
        """Return the first page of the queue, and its revision."""
        then = [("grant", self.id, self.ttl_ms), ("put", self.key, b"", None, self.id), self.list]
        _succeeded, results, self.created, *_more = yield txn([], then, [])
        return results[2], self.created

    def wait(self, page: Any, revision: int, until: float) -> Steps[bool]:
        """Return whether this place has become the first in time."""
        while ahead := (yield from self._ahead(page)):
            yield from self._follow(ahead[-1][0], revision, until)
            if time.monotonic() >= until or not self.is_held:
                return False
            if has("trusts_its_predecessor"):
                break
            fence = [] if has("lists_without_a_fence") else self.fence
            stays, results, revision, *_more = yield "read", txn(fence, [self.list], [])[1]
            if not stays:
                return False
            page = results[0]
        return True

    def _ahead(self, page: Any) -> Steps[list[Any]]:
        """Return the older contenders, the oldest first."""
        items = page[0]
        while page[2] and not has("reads_one_page_of_the_queue"):
            page = yield (*self.list[:4], page[2], *self.list[5:])
            items += page[0]
        if not has("counts_every_key"):
            items = [item for item in items if item[0] == b"%b%x" % (self.prefix, item[7])]
        if has("queues_by_key"):
            return [item for item in items if item[0] < self.key]
        return sorted((item for item in items if item[3] < self.created), key=lambda item: item[3])

    def _follow(self, key: bytes, revision: int, until: float) -> Steps[None]:
        """Return when a contender has left the queue, or this one's time or lease is over."""
        position: Op = revision + 1, b""
        while self.is_held and time.monotonic() < until:
            events, cursor, *_more = yield "watch", key, key + b"\0", *position, WAIT_MS
            position = 0, cursor
            for _key, value, _revision, _created, version, _author, _wall, lease, *_ in events:
                is_contender = key == b"%b%x" % (self.prefix, lease) or has("sees_only_deletes")
                if value is None or not is_contender:
                    return
                if key == self.key:
                    self.version = version

    def guard(self) -> Steps[None]:
        with suppress(Failed):
            yield from self._follow(self.key, self.created, float("inf"))
        self.is_over |= not has("ignores_its_key")

    def end(self) -> Steps[None]:
        yield from super().end()
        if not has("only_revokes"):
            with suppress(Failed):
                yield "delete", self.key


class Recipes:
    """Executes the driver's commands. The caller runs what is added to `background`."""

    def __init__(self) -> None:
        self.holding: Lease | None = None
        self.background: list[Steps[None]] = []

    def carry_out(self, line: Line) -> Steps[Line]:
        """Return the `ok` of a line."""
        match line["op"]:
            case "txn":
                return (yield from self._txn(line))
            case "watch":
                revision = line["after"] + 1 if "after" in line else 0
                events = yield from watch(bytes.fromhex(line["prefix"]), revision, line["count"])
                return {"events": events}
            case "lease":
                lease = Lease(line["ttl_ms"])
                yield "grant", lease.id, lease.ttl_ms
                if has("counts_from_the_grant"):
                    lease.sent_at = time.monotonic()
                self.holding = lease
                self.background.append(lease.renew())
            case "lock":
                return {"token": (yield from self._lock(line))}
            case "held":
                return {"held": self.holding is not None and self.holding.is_held}
            case "release" if self.holding is not None:
                holding = self.holding
                self.holding = None
                yield from holding.end()
        return {}

    def _txn(self, line: Line) -> Steps[Line]:
        key = bytes.fromhex(line["key"])
        value = bytes.fromhex(line["value"])
        when: list[Op] = [("revision", "=", line["expected"], key)] if "expected" in line else []
        if line.get("guard"):
            assert isinstance(self.holding, Contender)
            when += self.holding.fence
        succeeded, results, revision, *_more = yield txn(
            when, [("put", key, value)], [("get", key)]
        )
        if succeeded or has("takes_an_answer_for_success"):
            return {"succeeded": True, "revision": revision}
        return {"succeeded": False, "revision": revision, "value": results[0] and results[0][0]}

    def _lock(self, line: Line) -> Steps[int]:
        until = time.monotonic() + line["wait_ms"] / 1_000
        lease = 0
        while True:
            own = Contender(bytes.fromhex(line["key"]), line["ttl_ms"], lease)
            lease = own.id if has("queues_again_with_its_lease") else 0
            try:
                page, revision = yield from own.enter()
                self.background.append(own.renew())
                is_first = yield from own.wait(page, revision, until)
            except Failed:
                if not has("takes_unknown_for_no"):
                    yield from own.end()
                raise
            if is_first:
                self.holding = own
                self.background.append(own.guard())
                return own.id if has("takes_the_lease_for_the_token") else own.created
            if not has("stays_in_the_queue"):
                yield from own.end()
            if time.monotonic() >= until:
                return 0
