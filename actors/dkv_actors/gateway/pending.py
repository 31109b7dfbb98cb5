"""Track the requests that are in flight at the gateway, and when to retry them."""

from typing import Any, Protocol

from msgspec import Struct

from dkv._errors import RULES, Code
from dkv._limits import MS, NEVER_US
from dkv_actors.core.client_limiter import ClientLimiter
from dkv_actors.core.limits import (
    MAX_REQUESTS_IN_FLIGHT,
    MAX_REQUESTS_PER_CONNECTION,
    MAX_REQUESTS_PER_PRINCIPAL,
)
from dkv_actors.gateway.requests import DedupKey, PendingRequest, PendingWrite

# How often to recheck requests that wait for a leader or for capacity.
RECHECK_INTERVAL_US = 50 * MS
TRANSIENT_CODES = frozenset((Code.NO_LEADER, Code.NOT_LEADER))


def parse_leader_code(number: int) -> Code:
    """Convert a leader's error code. An unknown code from a newer release becomes NO_LEADER."""
    return Code(number) if number in RULES else Code.NO_LEADER


class BatchOwner[RequestT: PendingRequest](Protocol):
    """The gateway component that is responsible for a batch."""

    def retry(self, number: int, batch: PendingBatch[RequestT], requests: list[RequestT]) -> None:
        """Resend `requests`, the members of the batch that still need a reply."""

    def handle_rejection(self, batch: PendingBatch[RequestT], code: Code) -> None:
        """Handle a batch that the consensus actor has rejected. It is no longer registered."""


class PendingBatch[RequestT: PendingRequest](Struct, eq=False):
    """Requests that were sent to the consensus actor together, or that await a retry together.

    Attributes:
        owner: The component that handles retries and rejections.
        requests: The requests, including those that have been closed since.
        retry_us: When to resend the requests.
        wake_us: When to check the batch next: at `retry_us` or at the earliest request deadline.
        is_in_flight: Whether the batch was sent, and nothing suggests that it was lost.
    """

    owner: BatchOwner[RequestT]
    requests: list[RequestT]
    retry_us: int
    wake_us: int = NEVER_US
    is_in_flight: bool = False


class RequestTracker:
    """All requests in flight at this node.

    Attributes:
        op_count: The number of their operations.
        last_batch_number: The number that was allocated last.
        size: The size of their payloads in bytes.
        batches: The registered batches, by number.
        limiter: Limits the cost in flight per connection, per principal and in total.
        by_dedup_key: The open writes of sessions. A client's retries share a key.
        wake_us: No batch needs to be checked before this time.
    """

    def __init__(self) -> None:
        self.op_count = 0
        self.size = 0
        self.batches: dict[int, PendingBatch[Any]] = {}
        self.limiter = ClientLimiter(
            "requests in flight",
            connection=MAX_REQUESTS_PER_CONNECTION,
            principal=MAX_REQUESTS_PER_PRINCIPAL,
            node=MAX_REQUESTS_IN_FLIGHT,
            # Principals with very little in flight are admitted up to twice the node's limit.
            admits_light_users=True,
        )
        self.by_dedup_key: dict[DedupKey, list[PendingWrite]] = {}
        self.wake_us = NEVER_US
        self.last_batch_number = 0

    def open(self, request: PendingRequest) -> None:
        """Start counting a request as in flight."""
        request.done = False
        self.op_count += request.op_count
        self.size += request.size
        self.limiter.add(request.client, request.charged_principal, request.cost)
        if type(request) is PendingWrite and request.dedup_key is not None:
            self.by_dedup_key.setdefault(request.dedup_key, []).append(request)

    def close(self, request: PendingRequest) -> None:
        """Mark an open request as done, and release its capacity."""
        assert not request.done
        request.done = True
        self.op_count -= request.op_count
        self.size -= request.size
        self.limiter.add(request.client, request.charged_principal, -request.cost)
        if type(request) is PendingWrite and request.dedup_key is not None:
            duplicates = self.by_dedup_key[request.dedup_key]
            duplicates.remove(request)
            if not duplicates:
                del self.by_dedup_key[request.dedup_key]

    def drop_clients(self, clients: set[bytes]) -> None:
        """Close the batched requests of closed connections.

        This releases their share of `limiter`. Writes that were already proposed still cause work,
        so `ClientWrites` keeps counting them against its separate limit on proposals in flight. A
        client therefore cannot flood the Raft log by reconnecting.
        """
        for number, batch in list(self.batches.items()):
            orphans = [
                request
                for request in batch.requests
                if not request.done and request.client in clients
            ]
            for request in orphans:
                self.close(request)
            if orphans and all(request.done for request in batch.requests):
                del self.batches[number]

    def next_batch_number(self) -> int:
        """Allocate a batch number."""
        self.last_batch_number += 1
        return self.last_batch_number

    def add_batch[RequestT: PendingRequest](
        self, owner: BatchOwner[RequestT], requests: list[RequestT], retry_us: int
    ) -> int:
        """Register a batch to be retried at `retry_us`, and return its number."""
        number = self.next_batch_number()
        batch = PendingBatch(owner, requests, retry_us)
        self.batches[number] = batch
        self.schedule(batch, retry_us)
        return number

    def add_sent_batch[RequestT: PendingRequest](
        self, owner: BatchOwner[RequestT], requests: list[RequestT], now_us: int
    ) -> int:
        """Register a batch that is sent now, and return its number. No timer repeats it."""
        for request in requests:
            request.attempts += 1
            request.sent_us = now_us
        number = self.add_batch(owner, requests, NEVER_US)
        self.batches[number].is_in_flight = True
        return number

    def mark_lost(self, batch: PendingBatch[Any], now_us: int) -> None:
        """Have a batch retried now, because its response may never come."""
        batch.is_in_flight = False
        self.schedule(batch, now_us)

    def list_in_flight(self) -> list[PendingRequest]:
        """Return the requests of the batches that await a response."""
        batches = self.batches.values()
        return [request for batch in batches if batch.is_in_flight for request in batch.requests]

    def with_duplicates(self, requests: list[PendingRequest]) -> list[PendingRequest]:
        """Return the open requests among these, and the clients' retries that wait for them."""
        result: list[PendingRequest] = []
        for request in requests:
            if request.done:
                continue
            if type(request) is PendingWrite and request.dedup_key is not None:
                result += self.by_dedup_key[request.dedup_key]
            else:
                result.append(request)
        return result

    def pop_batch[RequestT: PendingRequest](
        self, number: int, owner: BatchOwner[RequestT] | None = None
    ) -> PendingBatch[RequestT] | None:
        """Unregister and return a batch, or None if it is unknown or does not belong to `owner`.

        The number may come from a faulty peer's message. Checking the owner ensures, for example,
        that a response to a read is never matched with a batch of writes.
        """
        batch = self.batches.get(number)
        if batch is None or (owner is not None and batch.owner is not owner):
            return None
        return self.batches.pop(number)

    def collect_due_batches(self, now_us: int, max_requests: int) -> dict[int, PendingBatch[Any]]:
        """Return the batches to check now, by number. The caller must reschedule or pop each one.

        Once the result holds `max_requests` requests, further batches stay due for the next call.
        """
        due_batches = {}
        request_count = 0
        self.wake_us = NEVER_US
        for number, batch in self.batches.items():
            if batch.wake_us <= now_us and request_count < max_requests:
                due_batches[number] = batch
                request_count += len(batch.requests)
            else:
                self.wake_us = min(self.wake_us, max(batch.wake_us, now_us))
        return due_batches

    def schedule(self, batch: PendingBatch[Any], retry_us: int) -> None:
        """Set the retry time of a batch. The batch is due earlier if a request expires earlier."""
        wake_us = retry_us
        for request in batch.requests:
            if request.deadline_us < wake_us and not request.done:
                wake_us = request.deadline_us
        batch.retry_us = retry_us
        batch.wake_us = wake_us
        self.wake_us = min(wake_us, self.wake_us)
