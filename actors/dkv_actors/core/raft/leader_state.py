"""Self-contained parts of a leader's state. `roles.Leader` has one instance of each class."""

from collections import deque

from msgspec import Struct

from dkv._limits import MS, NEVER_US
from dkv_actors.core.messages.address import Destination
from dkv_actors.core.timing import Timing


class PendingRead(Struct, frozen=True):
    """A batch of linearizable reads that waits for the leader to confirm its leadership.

    Attributes:
        round: The heartbeat round that a majority must acknowledge first.
        read_index: The index that a state machine must apply before it serves the reads.
        origin: Where to send the response.
        batch_id: The origin's id for the batch.
    """

    round: int
    read_index: int
    origin: Destination
    batch_id: int


class ReadIndexQueue:
    """The pending ReadIndex requests, oldest first.

    `dkv_actors.core.raft.reads` describes the protocol.

    Attributes:
        confirmed_round: The latest heartbeat round that a majority has acknowledged.
        required_round: The round that would confirm all pending reads, or 0 if there are none.
    """

    def __init__(self) -> None:
        self.confirmed_round = 0
        self.required_round = 0
        self._reads: deque[PendingRead] = deque()

    def add(self, read: PendingRead) -> None:
        """Queue a batch of reads."""
        assert read.round >= self.required_round, read
        self._reads.append(read)
        self.required_round = read.round

    def advance(self, confirmed_round: int, commit_index: int) -> list[PendingRead]:
        """Remove and return the reads whose round is confirmed and whose index is committed."""
        self.confirmed_round = max(self.confirmed_round, confirmed_round)
        reads = self._reads
        ready_reads = []
        while reads and reads[0].round <= confirmed_round and reads[0].read_index <= commit_index:
            ready_reads.append(reads.popleft())
        if not reads:
            self.required_round = 0
        return ready_reads

    def drain(self) -> list[PendingRead]:
        """Remove and return all pending reads."""
        reads = list(self._reads)
        self._reads.clear()
        self.required_round = 0
        return reads


class SendSchedule:
    """Decides when the slower members are sent updates; see `dkv_actors.core.raft.replication`.

    The fastest majority is sent entries at once, and the other members in delayed batches. To find
    that majority, the leader regularly holds a race: it sends one entry to all members at once.

    Attributes:
        released_index: Entries through this index are sent to every member without delay.
        release_deadline_us: When delayed updates must be sent, or NEVER_US if there are none.
        race_index: The entry that all members are sent at once, to find the fastest majority.
    """

    def __init__(self, first_index: int) -> None:
        self.released_index = first_index
        self.release_deadline_us = NEVER_US
        self.race_index = first_index
        self._latest_release_us = NEVER_US

    def release_delayed(self, last_index: int) -> None:
        """Stop delaying the entries through `last_index`."""
        self.released_index = last_index

    def start_race(self, last_index: int) -> None:
        """Release all delayed entries, and let the next entry determine the fastest majority."""
        self.release_delayed(last_index)
        self.race_index = last_index + 1

    def schedule_release(self, now_us: int, timing: Timing) -> None:
        """Start the delay timer, unless it is running already."""
        if self.release_deadline_us == NEVER_US:
            self.release_deadline_us = now_us + timing.append_delay_us
            self._latest_release_us = now_us + timing.append_delay_us_max

    def postpone_release(self, now_us: int, timing: Timing) -> None:
        """Restart the delay timer if it is running, without exceeding the maximum delay."""
        if self.release_deadline_us != NEVER_US:
            self.release_deadline_us = min(now_us + timing.append_delay_us, self._latest_release_us)

    def cancel_release(self) -> None:
        """Stop the delay timer, because no update is delayed."""
        self.release_deadline_us = NEVER_US


class LeadershipTransfer:
    """The state of a leadership transfer; see `dkv_actors.core.raft.transfer`.

    Attributes:
        target: The name of the intended next leader, or "" if no transfer is in progress.
        timeout_now_sent: Whether the target has been told to start an election.
        deadline_us: When the transfer is aborted.
    """

    def __init__(self) -> None:
        self.target = ""
        self.timeout_now_sent = False
        self.deadline_us = 0

    def start(self, target: str, deadline_us: int) -> None:
        """Start a transfer, replacing any transfer in progress."""
        self.target = target
        self.timeout_now_sent = False
        self.deadline_us = deadline_us

    def await_election(self, deadline_us: int) -> None:
        """Record that the target has caught up and was sent TimeoutNow."""
        self.deadline_us = deadline_us
        self.timeout_now_sent = True

    def abort(self) -> None:
        """Give up the transfer, so that the leader accepts proposals again."""
        self.target = ""


class ClusterClock:
    """Continues the cluster time of the last log entry, using the leader's monotonic clock."""

    def __init__(self, cluster_time_ms: int, now_us: int, max_step_us: int) -> None:
        self._time_ms = float(cluster_time_ms)
        self._updated_us = now_us
        self._max_step_us = max_step_us

    def advance(self, now_us: int) -> int:
        """Advance the clock, and return the cluster time in milliseconds.

        One call adds at most `max_step_us`, so that a pause of the leader does not make it jump.
        """
        elapsed_us = min(now_us - self._updated_us, self._max_step_us)
        self._updated_us = now_us
        self._time_ms += max(elapsed_us, 0) / MS
        return int(self._time_ms)
