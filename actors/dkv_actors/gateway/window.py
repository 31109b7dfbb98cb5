"""Limit the writes that are proposed but not yet applied, so that they form no long queue.

Whatever a gateway has proposed delays every later write in the cluster, including lease renewals.
The window therefore admits little more than keeps the cluster busy, and has two limits:

- **Cost**, for the CPU: the work that a node can do while one batch commits.
- **Bytes**, for the links and disks: what the cluster was seen to commit within the target latency.
  As in TCP Vegas (Brakmo and Peterson, 1995), a rising latency shows that a queue is forming.

A batch counts until it is applied, rejected or known to be lost, even if its clients have given up.

A fixed limit would either throttle a distant cluster, or let one client's backlog delay everybody.
"""

from msgspec import Struct

from dkv._limits import KIB, MS, NEVER_US
from dkv_actors.core.messages.entries import MAX_COMMANDS_PER_ENTRY
from dkv_actors.gateway.requests import BYTES_PER_COST_UNIT, PendingWrite

MIN_WINDOW = 288  # Enough to have two 1 MiB values in flight.
MAX_WINDOW = 2 * MAX_COMMANDS_PER_ENTRY
MIN_WINDOW_BYTES = 256 * KIB
# A batch of at most this cost does not keep a node busy.
LIGHT_LOAD_OPERATIONS = 16
# A node applies fewer operations than this in a millisecond, so the cost does not limit throughput.
_COST_PER_MS = 32


class _Batch(Struct, frozen=True):
    """A batch in flight. `queued_bytes` is its size plus that of the batches ahead of it."""

    cost: int
    size: int
    queued_bytes: int
    proposed_us: int


class ProposalWindow:
    """One gateway's batches in flight, and the writes that it has admitted to its next batch.

    Args:
        queueing_us: How much latency the window may add beyond one more commit.

    Attributes:
        batches: The batches in flight, by number and oldest first.
        admitted: The writes for the next batch.
    """

    def __init__(self, queueing_us: int) -> None:
        self._queueing_us = queueing_us
        self.admitted: list[PendingWrite] = []
        self.batches: dict[int, _Batch] = {}
        self._cost = 0
        self._size = 0
        self.reset()

    def reset(self) -> None:
        """Forget the batches in flight and all measurements, because the leader has changed."""
        for number in list(self.batches):
            self.release(number)
        self._max_cost = MAX_WINDOW
        self._max_bytes = MIN_WINDOW_BYTES
        self._unloaded_latency_us = NEVER_US

    @property
    def room(self) -> int:
        """The cost that may still be admitted. While it is positive, any one write fits."""
        byte_room = (self._max_bytes - self._size) // BYTES_PER_COST_UNIT
        return min(self._max_cost - self._cost, byte_room)

    def admit(self, request: PendingWrite) -> int:
        """Add a write to the next batch, and return its cost."""
        self.admitted.append(request)
        self._cost += request.cost
        self._size += request.size
        return request.cost

    def take_admitted(self) -> list[PendingWrite]:
        """Remove and return the admitted writes."""
        requests = self.admitted
        self.admitted = []
        for request in requests:
            self._cost -= request.cost
            self._size -= request.size
        return requests

    def add_batch(self, number: int, cost: int, size: int, now_us: int) -> None:
        """Count a batch of `size` bytes that is proposed now."""
        self._cost += cost
        self._size += size
        self.batches[number] = _Batch(cost, size, self._size, now_us)

    def release(self, number: int) -> _Batch | None:
        """Stop counting a batch, and return it if it was in flight."""
        batch = self.batches.pop(number, None)
        if batch is not None:
            self._cost -= batch.cost
            self._size -= batch.size
        return batch

    def record_applied(self, number: int, now_us: int, *, has_backlog: bool) -> None:
        """Release an applied batch, and adapt the limits to its latency.

        Args:
            number: The batch number.
            now_us: The monotonic time.
            has_backlog: Whether writes are waiting for room.
        """
        batch = self.release(number)
        if batch is None:
            return
        latency_us = max(now_us - batch.proposed_us, 1)
        # Under load, latency includes queueing. Growing the window then would add more queueing.
        is_unloaded = not self.batches and not has_backlog and batch.cost <= LIGHT_LOAD_OPERATIONS
        if is_unloaded or latency_us < self._unloaded_latency_us:
            self._unloaded_latency_us = latency_us
        cost = self._unloaded_latency_us // MS * _COST_PER_MS
        self._max_cost = min(max(cost, MIN_WINDOW), MAX_WINDOW)

        target_us = 2 * self._unloaded_latency_us + self._queueing_us
        fitting_bytes = batch.queued_bytes * target_us // latency_us
        if latency_us > target_us:
            self._max_bytes = max(min(self._max_bytes, fitting_bytes), MIN_WINDOW_BYTES)
        else:
            # A traffic shaper lets short bursts pass at once, so do not extrapolate far.
            self._max_bytes = max(self._max_bytes, min(fitting_bytes, 2 * batch.queued_bytes))
