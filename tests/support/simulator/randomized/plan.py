"""Derives a simulation plan from a seed: the cluster size, its limits and the fault schedule.

Each seed omits some kinds of fault (swarm testing), because a fault that occurs everywhere masks
the bugs that other faults would find. The plan is fixed before the run starts, so a failing plan
can be shrunk by removing steps.

Each aspect has its own random generator, so that adding an aspect does not change the others. The
labels that seed the generators ("crowd", "thieves", ...) are arbitrary, but recorded seeds depend
on them.
"""

from collections.abc import Callable
from random import Random
from typing import Any, NamedTuple

from dkv_actors.core.limits import READ_CACHE_BYTES, StateLimits
from dkv_actors.core.messages.messages import CHUNK_BYTES
from dkv_actors.core.raft.settings import RETENTION, LogRetention
from tests.support.simulator.randomized.faults import CORRUPTION_KINDS, LEADER
from tests.support.simulator.randomized.production import Production, generate_production

# In these tuples, a value is repeated to make it more likely.
CLUSTER_SIZES = (*[3] * 12, *[5] * 3, *[7] * 2, 2, 1)
# The small read caches hold about two and eight keys, so they evict all the time.
CACHE_SIZES = (1_600, 6_000, READ_CACHE_BYTES)
SECONDS = 30
MIN_STEPS = 8
CHURN_PROBABILITY = 0.3
CHANGES = ("grow", "grow", "shrink", "shrink", "replace", "replace", "transfer")
COMPACTION_PROBABILITY = 0.4
UPGRADE_PROBABILITY = 0.1
# Client programs that use transactions, watches, leases and a lock, respectively.
APPLICATIONS = ("transactor", "watcher", "registrant", *["contender"] * 3)


class Step(NamedTuple):
    """A scheduled call of the `Faults` method that `fault` names."""

    at_ms: int
    fault: str
    arguments: tuple[Any, ...]


class Plan(NamedTuple):
    seed: int
    size: int
    clients: int
    queues: bool  # Whether frames for an unreachable node are queued instead of dropped.
    limits: StateLimits
    sync_us: tuple[int, int]  # The minimum and maximum duration of an fsync.
    steps: tuple[Step, ...]
    compacts: bool  # Whether clients request compactions.
    retention: LogRetention  # With a short log, members often need a snapshot.
    chunk_bytes: int  # The size of a snapshot chunk.
    churns: bool = False  # Whether members join and leave.
    upgrades: bool = False  # Whether the run begins with an upgrade to the next release.
    seconds: int = SECONDS  # The duration of the fault phase.
    applications: tuple[str, ...] = APPLICATIONS
    cache_bytes: int = READ_CACHE_BYTES  # The capacity of each node's read cache.
    production: Production = Production()


def generate_plan(seed: int, seconds: int = SECONDS) -> Plan:
    rng = Random(f"plan {seed}")
    churn_rng = Random(f"churning {seed}")
    size = rng.choice(CLUSTER_SIZES)
    limits = StateLimits(
        state_hash_entries=rng.choice((16, 64, 1_024)),
        session_ttl_ms=rng.choice((10_000, 60_000, 600_000)),
        sessions_per_name_max=Random(f"crowd {seed}").choice((1_000, 1_000, 1, 2)),
    )
    churns = churn_rng.random() < CHURN_PROBABILITY
    changes = _generate_changes(churn_rng, seconds * 1_000) if churns else []
    log_rng = Random(f"short log {seed}")
    retention, chunk_bytes = _generate_log_settings(log_rng)
    production, more_applications = generate_production(Random(f"production {seed}"))
    plan = Plan(
        seed=seed,
        size=size,
        # The additional applications take the place of a client, so that the run stays short.
        clients=rng.randint(2, 3) - (len(more_applications) > 1),
        queues=rng.random() < 0.5,
        limits=limits,
        sync_us=rng.choice(((200, 3_000), (200, 3_000), (2_000, 20_000))),
        steps=tuple(
            sorted([*_generate_fault_mix(rng, size, seconds * 1_000), *changes], key=_get_time)
        ),
        compacts=Random(f"compaction {seed}").random() < COMPACTION_PROBABILITY,
        retention=retention,
        chunk_bytes=chunk_bytes,
        churns=churns,
        upgrades=Random(f"upgrade {seed}").random() < UPGRADE_PROBABILITY,
        applications=APPLICATIONS + more_applications,
        production=production,
        seconds=seconds,
        cache_bytes=Random(f"cache {seed}").choice(CACHE_SIZES),
    )
    extra_steps = _generate_rollbacks_and_attacks(Random(f"thieves {seed}"), size, seconds * 1_000)
    extra_steps += _generate_stalls(Random(f"stalls {seed}"), size, seconds * 1_000)
    extra_steps += _generate_disconnects(Random(f"disconnects {seed}"), size, seconds * 1_000)
    if retention != RETENTION:
        extra_steps += _generate_outages(log_rng, size, seconds * 1_000)
        # With a limit of one byte, the log retains no applied entries.
        if log_rng.random() < 0.3:
            plan = plan._replace(retention=retention._replace(bytes=1))
    return plan._replace(steps=tuple(sorted([*plan.steps, *extra_steps], key=_get_time)))


def _generate_log_settings(rng: Random) -> tuple[LogRetention, int]:
    """Return the log retention and the snapshot chunk size."""
    if rng.random() < 0.6:
        return RETENTION, CHUNK_BYTES
    entries = rng.choice((4, 8, 32))
    return LogRetention(entries // 2, entries, 1), rng.choice((100, 1_000, CHUNK_BYTES))


def _generate_rollbacks_and_attacks(rng: Random, size: int, duration_ms: int) -> list[Step]:
    """Generate disk rollbacks, and attacks with stolen keys."""
    generator = _ArgumentGenerator(rng, size)
    rollbacks = [
        Step(
            rng.randint(0, duration_ms - 3_000),
            "roll_back",
            (generator.target(), generator.duration_ms(500, 8_000)),
        )
        for _ in range(rng.choice((0, 0, 1, 3)))
    ]
    return rollbacks + [
        Step(rng.randint(0, duration_ms), "attack", ()) for _ in range(rng.choice((0, 1, 4)))
    ]


def _generate_stalls(rng: Random, size: int, duration_ms: int) -> list[Step]:
    """Generate stalled syncs. Most block the event loop, and the rest only the sync thread."""
    generator = _ArgumentGenerator(rng, size)
    return [
        Step(
            rng.randint(0, duration_ms - 5_000),
            "stalled_sync",
            (generator.target(), generator.duration_ms(200, 5_000), rng.random() < 0.7),
        )
        for _ in range(rng.choice((0, 1, 3)))
    ]


def _generate_disconnects(rng: Random, size: int, duration_ms: int) -> list[Step]:
    """Generate killed processes and flapping connections."""
    times_ms = [rng.randint(0, duration_ms) for _ in range(rng.choice((0, 3, 6)))]
    names = rng.choices(list(_DISCONNECT_FACTORIES), k=len(times_ms))
    return generate_faults(rng, size, times_ms, names)


def _generate_outages(rng: Random, size: int, duration_ms: int) -> list[Step]:
    """Generate outages that are long enough for the node to need a snapshot."""
    generator = _ArgumentGenerator(rng, size)
    outages = []
    for _ in range(rng.randint(2, 4)):
        at_ms = rng.randint(0, duration_ms - 6_000)
        target = rng.randrange(size)
        outage_ms = generator.duration_ms(2_500, 6_000)
        fault = rng.choice(
            (("crash", (target, outage_ms)), ("partition", ((target,), 0, outage_ms)))
        )
        outages.append(Step(at_ms, *fault))
    return outages


def _generate_fault_mix(rng: Random, size: int, duration_ms: int) -> list[Step]:
    kinds = [name for name in _ARGUMENT_FACTORIES if rng.random() < 0.5]
    kinds = kinds if len(kinds) > 2 else list(_ARGUMENT_FACTORIES)
    weights = [rng.uniform(0.2, 1.0) for _ in kinds]
    count = rng.randint(MIN_STEPS, 24)
    times_ms = sorted(rng.randint(0, duration_ms) for _ in range(count))
    return generate_faults(rng, size, times_ms, rng.choices(kinds, weights, k=count))


def generate_faults(rng: Random, size: int, times_ms: list[int], names: list[str]) -> list[Step]:
    """Generate random arguments for the named faults."""
    generator = _ArgumentGenerator(rng, size)
    # Plans schedule disconnects and attacks separately from the random mix.
    factories = _ARGUMENT_FACTORIES | _DISCONNECT_FACTORIES | {"attack": lambda _gen: ()}
    return [
        Step(at_ms, name, factories[name](generator))
        for at_ms, name in zip(times_ms, names, strict=True)
    ]


def _get_time(step: Step) -> int:
    return step.at_ms


def _generate_changes(rng: Random, duration_ms: int) -> list[Step]:
    """Generate membership changes. The first adds a member, so that another can be removed."""
    times_ms = sorted(rng.randint(0, duration_ms) for _ in range(rng.randint(6, 14)))
    steps = []
    for index, at_ms in enumerate(times_ms):
        change = rng.choice(CHANGES) if index else "grow"
        target = LEADER if rng.random() < 0.4 else rng.randrange(100)
        steps.append(Step(at_ms, "change_members", (change, target)))
    return steps


class _ArgumentGenerator:
    """Generates the arguments of faults."""

    def __init__(self, rng: Random, size: int) -> None:
        self.rng = rng
        self.size = size

    def target(self) -> int:
        # A target is a node's index, or LEADER for whichever node leads when the fault occurs.
        return LEADER if self.rng.random() < 0.35 else self.rng.randrange(self.size)

    def targets(self) -> tuple[int, ...]:
        if self.rng.random() < 0.4:
            return (self.target(),)
        return tuple(self.rng.sample(range(self.size), self.rng.randint(1, max(self.size // 2, 1))))

    def duration_ms(self, low: int, high: int) -> int:
        """Return a log-uniformly distributed duration."""
        return int(low * (high / low) ** self.rng.random())

    def delays(self) -> tuple[int, int]:
        low = self.rng.choice((30, 1_000, 10_000))
        return low, low * self.rng.randint(2, 12)


_ARGUMENT_FACTORIES: dict[str, Callable[[_ArgumentGenerator], tuple[Any, ...]]] = {
    "crash": lambda gen: (gen.target(), gen.duration_ms(1, 4_000)),
    "power_cut": lambda gen: (gen.duration_ms(1, 1_000),),
    "crash_during_write": lambda gen: (
        gen.target(),
        gen.rng.randint(0, 20),
        gen.rng.random() < 0.5,
        gen.duration_ms(500, 3_000),
    ),
    "pause": lambda gen: (gen.target(), gen.duration_ms(10, 4_000)),
    "clock_rate": lambda gen: (
        gen.target(),
        gen.rng.uniform(0.5, 2.0),
        gen.duration_ms(1_000, 15_000),
    ),
    # The node's wall clock jumps forwards or backwards.
    "wall_jump": lambda gen: (
        gen.target(),
        gen.rng.choice((-1, 1)) * gen.duration_ms(1_000, 10**11),
    ),
    "partition": lambda gen: (
        gen.targets(),
        gen.rng.choice((0, 0, 1, 2)),
        gen.duration_ms(100, 5_000),
    ),
    "reelect_leader": lambda gen: (gen.duration_ms(1_200, 2_500),),
    "rolling_partition": lambda gen: (gen.targets(), gen.duration_ms(100, 2_000)),
    "degrade_network": lambda gen: (
        gen.rng.choice((0.0, gen.rng.uniform(0, 0.3))),
        gen.rng.choice((0.0, gen.rng.uniform(0, 0.5))),
        gen.delays(),
        gen.duration_ms(1_000, 12_000),
    ),
    "slow_disk": lambda gen: (
        gen.target(),
        (1_000, gen.duration_ms(2_000, 1_000_000)),
        gen.duration_ms(500, 6_000),
    ),
    "failing_sync": lambda gen: (
        gen.target(),
        gen.rng.choice(("log", "log", "state", "watermark")),
        gen.rng.random() < 0.5,
        gen.duration_ms(200, 3_000),
    ),
    "full_disk": lambda gen: (gen.target(), gen.duration_ms(200, 3_000)),
    "low_space": lambda gen: (gen.targets(), gen.rng.choice((1, 2)), gen.duration_ms(200, 4_000)),
    "roll_back_file": lambda gen: (
        gen.target(),
        gen.rng.choice(("log", "state", "watermark")),
        gen.duration_ms(200, 5_000),
    ),
    "corrupt": lambda gen: (gen.target(), gen.rng.choice(CORRUPTION_KINDS), gen.rng.random() < 0.5),
    "wipe": lambda gen: (gen.target(),),
}
_DISCONNECT_FACTORIES: dict[str, Callable[[_ArgumentGenerator], tuple[Any, ...]]] = {
    "kill": lambda gen: (gen.target(), gen.duration_ms(1, 4_000)),
    "reset_connections": lambda gen: (
        gen.target(),
        gen.rng.choice((0.3, 0.6, 1.0)),
        gen.rng.choice((1, 3, 10)),
        gen.duration_ms(50, 1_000),
    ),
}
