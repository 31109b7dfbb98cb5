"""A cluster in poor but supported conditions, with a bystander who notices every pause."""

import asyncio
from collections.abc import Awaitable, Callable
from random import Random
from typing import Any, NamedTuple, Self

from dkv._limits import KIB, MS, SECOND, RequestLimits
from dkv_actors.core.kv.retention import StorageLimits
from dkv_actors.core.kv.steps import STEP_SIZES, StepSizes
from dkv_actors.core.messages.messages import DiskPressure
from dkv_actors.core.raft.settings import RETENTION, LogRetention
from dkv_actors.core.timing import Timing
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.node_specs import update_spec
from tests.support.simulator.world import World

MBIT = 125_000  # In bytes per second.
_CALL_TIMEOUT_S = 120.0
_PATIENCE_US = 300 * SECOND
# What a link may carry per second besides payload: heartbeats, and the bystander's requests.
_OVERHEAD_BYTES_PER_S = 8 * KIB

SLOWEST_SYNC_US = 600 * MS
_FAST_SYNC_US = (200, 3 * MS)
_CHECKPOINT_INTERVALS = (20, 40)  # Far shorter than a real log's, so that each run has some.
SYNCS_PER_TURN = 2  # Each turn of the log syncs log.db and the watermark.
# A write may wait for the log's previous turn, and a checkpoint adds three syncs to a turn.
_SYNCS_PER_WRITE = 2 * (SYNCS_PER_TURN + 3)


def _fill_disk(world: World, name: str) -> None:
    world.nodes[name].disk.pressure = DiskPressure.CRITICAL


def _hang_disk(world: World, name: str) -> None:
    world.nodes[name].stall_us = 10 * _PATIENCE_US


def _mute(world: World, name: str) -> None:
    world.blocked |= {(name, other) for other in world.names}


FAULTS: dict[str, Callable[[World, str], None]] = {
    "dead": World.crash,
    "frozen": World.pause,
    "partitioned": World.partition,
    "mute": _mute,
    "full disk": _fill_disk,
    "hung disk": _hang_disk,
}


class Disk(NamedTuple):
    """The minimum and maximum duration of a member's syncs, for the log and for state.db."""

    log_us: tuple[int, int] = _FAST_SYNC_US
    state_us: tuple[int, int] = _FAST_SYNC_US

    @classmethod
    def steady(cls, sync_us: int) -> Self:
        return cls((sync_us, sync_us), (sync_us, sync_us))

    @classmethod
    def generate(cls, rng: Random) -> Self:
        def draw() -> tuple[int, int]:
            max_us = rng.choice((50 * MS, 300 * MS, SLOWEST_SYNC_US, rng.randint(3, 600) * MS))
            return rng.choice((_FAST_SYNC_US, (200, max_us), (max_us, max_us), (max_us, max_us)))

        log_us = draw()
        return cls(log_us, rng.choice((log_us, draw())))


class Conditions(NamedTuple):
    """The circumstances of a run.

    Attributes:
        seed: Determines everything that is random.
        size: The number of members.
        bytes_per_s: What each member and each client can send.
        round_trip_us: The round trip between two members.
        faults: One key of `FAULTS` for each follower that is broken for good.
        via_follower: Whether the workload's client can reach only one node, a follower.
        disks: Each member's disk. By default, all are fast.
        election_us: The election timeout, if it is longer than the links require.
        heartbeat_us: The heartbeat interval, likewise.
    """

    seed: int
    size: int = 3
    bytes_per_s: int = 10 * MBIT
    round_trip_us: int = 1 * MS
    faults: tuple[str, ...] = ()
    via_follower: bool = False
    disks: tuple[Disk, ...] = ()
    election_us: int = 0
    heartbeat_us: int = 0

    @classmethod
    def generate(cls, seed: int) -> Self:
        rng = Random(f"conditions {seed}")
        size = rng.choice((3, 5))
        disks = tuple(Disk.generate(rng) for _ in range(size))
        return cls(
            seed,
            size,
            bytes_per_s=rng.choice((10, 10, 100)) * MBIT,
            round_trip_us=rng.choice((1, 50, 150)) * MS,
            faults=tuple(rng.choices(list(FAULTS), k=rng.randint(0, size // 2))),
            via_follower=rng.random() < 0.4,
            disks=rng.choice(((), (), disks, disks[:1] * size)),
        )

    @property
    def slowest_sync_us(self) -> int:
        return max((max(*log, *state) for log, state in self.disks), default=0)

    @property
    def disk_delay_us(self) -> int:
        """The longest that the disks can delay a write."""
        return _SYNCS_PER_WRITE * self.slowest_sync_us

    @property
    def has_unequal_disks(self) -> bool:
        """Whether some members may lag behind the others, so that their clients move on."""
        return len(set(self.disks)) > 1

    @property
    def max_sends(self) -> int:
        """How often each payload of a workload may be sent, on average."""
        return 2 if self.has_unequal_disks else 1

    @property
    def timing(self) -> Timing:
        """The timeouts that docs/operations/tuning.md advises."""
        largest_entry_bytes = RequestLimits().request_bytes_max * (self.size - 1)
        largest_entry_us = largest_entry_bytes * SECOND // self.bytes_per_s
        election_us = max(
            self.election_us or Timing().election_us_min,
            10 * self.round_trip_us,
            largest_entry_us * 5 // 4,
        )
        heartbeat_us = max(self.heartbeat_us or Timing().heartbeat_us, 2 * self.round_trip_us)
        return Timing(heartbeat_us, election_us, 2 * election_us, step_down_us=2 * election_us)


class Cluster:
    """A serving cluster. Leaving the `with` block checks that the bystander was served throughout.

    The bystander holds a lease, and makes one small write at a time. Both must allow for each of
    the `loaded_nodes`, through which large writes arrive at once.

    Attributes:
        world: The simulation.
        leader: The leader's name, which only `transfer_leadership` and `recover` may change.
        followers: The names of the followers that work.
        client: The workload's client.
        max_pause_us: How long the bystander may have to wait for a write.
    """

    def __init__(
        self,
        conditions: Conditions,
        limits: StorageLimits | None = None,
        retention: LogRetention = RETENTION,
        sizes: StepSizes = STEP_SIZES,
        loaded_nodes: int = 1,
    ) -> None:
        self.conditions = conditions
        names = [f"n{i + 1}" for i in range(conditions.size)]
        world = World(
            conditions.seed,
            names,
            timing=conditions.timing,
            retention=retention,
            sizes=sizes,
            traced=False,
        )
        self.world = world
        world.slow_commit_us = SLOWEST_SYNC_US
        for node, disk in zip(world.nodes.values(), conditions.disks, strict=False):
            node.sync_us, node.state_sync_us = disk
            node.checkpoint_interval = world.random_int(*_CHECKPOINT_INTERVALS)
            node.syncs_inline = True
        world.limit_links(conditions.bytes_per_s, conditions.round_trip_us)
        for node in world.nodes.values():
            node.spec = update_spec(node.spec, policy=limits or StorageLimits())
        world.start()
        world.run_until(world.is_serving, _PATIENCE_US)
        self.leader = world.leader() or ""
        self.followers = [name for name in names if name != self.leader]
        self._term = world.nodes[self.leader].raft.term
        for fault in conditions.faults:
            FAULTS[fault](world, self.followers.pop())

        self._processes: list[ClientProcess] = []
        self.client = self.connect(*self.followers[:1] * conditions.via_follower)
        delay_us = loaded_nodes * world.timing.election_us_min + conditions.disk_delay_us
        self.max_pause_us = world.timing.election_us_min + delay_us
        self._ttl_s = max(10, 3 * delay_us / SECOND)  # The least that clients are told to choose.
        self._is_finishing = False
        self._start_bystander()
        self.run(self.client.kv.delete("the first write opens a session"))
        self.reset_traffic()

    def _start_bystander(self) -> None:
        self._longest_pause_us = 0
        self._bystander = self.connect()
        self._lease = self._bystander.run(self._bystander.kv.lease(self._ttl_s).__aenter__())
        self._writes = self._bystander.start(self._write_one_at_a_time())

    def connect(self, *names: str) -> ClientProcess:
        """Start a client that can reach these nodes, or by default all."""
        process = ClientProcess(self.world, f"client{len(self._processes)}", nodes=names)
        process.kv.timeout = _CALL_TIMEOUT_S
        process.engine.limit_link(self.conditions.bytes_per_s)
        self._processes.append(process)
        process.run(process.kv.members())
        self.world.run(10 * MS)  # The client finds the leader.
        return process

    def run[T](self, work: Awaitable[T]) -> T:
        """Run a coroutine in the workload's client, and return its result."""
        return self.client.run(work, _PATIENCE_US)

    async def _write_one_at_a_time(self) -> None:
        while not self._is_finishing:
            start_us = self.world.now_us
            await self._bystander.kv.delete("bystander")  # Even a low disk accepts this write.
            self._longest_pause_us = max(self._longest_pause_us, self.world.now_us - start_us)
            await asyncio.sleep(0.25)

    def transfer_leadership(self) -> None:
        """Let a working follower take over, in the next term.

        A target that is still writing its vote when the others time out looks like a dead one to
        them. Only then may an ordinary election follow, which any member can win.
        """
        world = self.world
        target = self.followers[0]
        result = world.call_admin(self.leader, "leader_transfer", name=target)
        self.require(result == {"leader": target}, f"the transfer failed with {result!r}")
        # The election timers have been running since the last heartbeat.
        world.run(world.timing.election_us_min - world.timing.heartbeat_us)
        is_target_late = world.nodes[target].raft.log_writer.is_writing_vote
        world.run_until(lambda: bool(world.leader()))
        next_term = self._term + 1
        self._accept_new_leader()
        self.require(
            is_target_late or (self.leader, self._term) == (target, next_term),
            f"{self.leader} won term {self._term}, instead of {target} term {next_term}",
        )

    def _accept_new_leader(self) -> None:
        members = {self.leader, *self.followers}
        self.leader = self.world.leader() or ""
        self.followers = sorted(members - {self.leader})
        self._term = self.world.nodes[self.leader].raft.term

    def recover(self, within_us: int) -> None:
        """Check that a write commits this soon after the leader's loss, and keep the next leader.

        A new bystander starts, because the last one had to wait for the election.
        """
        world = self.world
        end_us = world.now_us + within_us
        world.run_until(lambda: bool(world.leader()) or world.now_us > end_us, _PATIENCE_US)
        write = self.client.start(self.client.kv.delete("after the election"))
        world.run_until(lambda: write.done() or world.now_us > end_us, _PATIENCE_US)
        new_terms = max(world.nodes[name].raft.term for name in world.running()) - self._term
        self.require(write.done(), f"no write for {within_us / SECOND} s and {new_terms} terms")
        write.result()
        self._bystander.kill()
        self._accept_new_leader()
        self._start_bystander()

    def require(self, condition: object, problem: str) -> None:
        __tracebackhide__ = True
        assert condition, f"{problem}, with {self.conditions}"

    def reset_traffic(self) -> None:
        """Start counting the bytes that the members send each other."""
        self.world.sent_bytes = 0
        self._traffic_start_us = self.world.now_us

    def check_traffic(self, needed_bytes: int) -> None:
        """Check that the members have sent little more than they had to, and so no copies."""
        self.world.run(self.max_pause_us)  # Copies would still be on their way.
        seconds = (self.world.now_us - self._traffic_start_us) / SECOND
        overhead = seconds * _OVERHEAD_BYTES_PER_S * self.conditions.size
        self.require(
            self.world.sent_bytes <= 1.25 * needed_bytes * self.conditions.max_sends + overhead,
            f"the members sent {self.world.sent_bytes:,} bytes instead of {needed_bytes:,}",
        )

    @property
    def copies_per_write(self) -> int:
        """How often the payload of the workload's writes has to cross a link between members."""
        # A broken member is sent entries too, until the leader notices.
        return self.conditions.size - 1 + self.conditions.via_follower

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: Any, *_error: object) -> None:
        try:
            if error_type is None:
                self._check_bystander()
        finally:
            for process in self._processes:
                process.kill()

    def _check_bystander(self) -> None:
        self._is_finishing = True
        self._bystander.run(self._writes, _PATIENCE_US)
        new_terms = self.world.nodes[self.leader].raft.term - self._term
        self.require(not new_terms, f"there were {new_terms} new terms")
        self.require(
            self._longest_pause_us <= self.max_pause_us,
            f"a small write took {self._longest_pause_us / SECOND:.1f} s",
        )
        self.require(self._lease.remaining, "a lease was lost")
