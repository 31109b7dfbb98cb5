"""Draws the plan of a seed: number of nodes, limits, and which faults occur when.

Each seed has its own mix and leaves some kinds of fault out (swarm testing), because a fault that
is everywhere hides what others would find. The plan is complete before anything runs, so a failing
plan can be shortened by leaving steps out.
"""

from collections.abc import Callable
from random import Random
from typing import Any, NamedTuple

from dkv.limits import RETENTION, ClusterLimits, LogRetention
from dkv.messages.messages import CHUNK_BYTES
from tests.simulation.random.faults import LEADER, ROTS

SIZES = (*[3] * 12, *[5] * 3, *[7] * 2, 2, 1)
SECONDS = 30
STEPS_MIN = 8
CHURNING = 0.3  # share of the seeds
CHANGES = ("grow", "grow", "shrink", "shrink", "replace", "replace", "transfer")
COMPACTING = 0.4  # share of the seeds
UPGRADING = 0.1  # share of the seeds
APPLICATIONS = ("transactor", "watcher", "registrant", *["contender"] * 3)


class Step(NamedTuple):
    at_ms: int
    fault: str
    arguments: tuple[Any, ...]


class Plan(NamedTuple):
    seed: int
    size: int
    clients: int
    queues: bool
    limits: ClusterLimits
    sync_us: tuple[int, int]
    steps: tuple[Step, ...]
    compacts: bool  # clients compact now and then
    retention: LogRetention  # with a short log, members often need a snapshot
    chunk_bytes: int  # of a snapshot
    churns: bool = False  # members join and leave
    upgrades: bool = False  # the cluster begins at feature level 3
    seconds: int = SECONDS  # of faults
    applications: tuple[str, ...] = APPLICATIONS


def draw(seed: int, seconds: int = SECONDS) -> Plan:
    dice = Random(f"plan {seed}")
    churn = Random(f"churning {seed}")
    size = dice.choice(SIZES)
    limits = ClusterLimits(
        state_hash_entries=dice.choice((16, 64, 1_024)),
        session_ttl_ms=dice.choice((10_000, 60_000, 600_000)),
        sessions_per_name_max=Random(f"crowd {seed}").choice((1_000, 1_000, 1, 2)),
    )
    churns = churn.random() < CHURNING
    changes = _changes(churn, seconds * 1_000) if churns else []
    more = Random(f"short log {seed}")  # of its own, so that the seed's other draws stay the same
    retention, chunk_bytes = _log(more)
    plan = Plan(
        seed,
        size,
        dice.randint(2, 3),
        dice.random() < 0.5,
        limits,
        dice.choice(((200, 3_000), (200, 3_000), (2_000, 20_000))),
        tuple(sorted([*_steps(dice, size, seconds * 1_000), *changes], key=_when)),
        Random(f"compaction {seed}").random() < COMPACTING,
        retention,
        chunk_bytes,
        churns,
        Random(f"upgrade {seed}").random() < UPGRADING,
        seconds,
    )
    added = _harder(Random(f"thieves {seed}"), size, seconds * 1_000)
    added += _stalls(Random(f"stalls {seed}"), size, seconds * 1_000)
    if retention != RETENTION:
        added += _absences(more, size, seconds * 1_000)
        if more.random() < 0.3:  # the limit in bytes lets the log keep no applied entry
            plan = plan._replace(retention=retention._replace(bytes=1))
    return plan._replace(steps=tuple(sorted([*plan.steps, *added], key=_when)))


def _log(dice: Random) -> tuple[LogRetention, int]:
    if dice.random() < 0.6:
        return RETENTION, CHUNK_BYTES
    entries = dice.choice((4, 8, 32))
    return LogRetention(entries // 2, entries, 1), dice.choice((100, 1_000, CHUNK_BYTES))


def _harder(dice: Random, size: int, ms: int) -> list[Step]:
    """Draw thieves with stolen keys, and disks that are put back to an earlier moment."""
    draw_one = _Draw(dice, size)
    rolled = [
        Step(dice.randint(0, ms - 3_000), "roll_back", (draw_one.who(), draw_one.ms(500, 8_000)))
        for _ in range(dice.choice((0, 0, 1, 3)))
    ]
    return rolled + [Step(dice.randint(0, ms), "thief", ()) for _ in range(dice.choice((0, 1, 4)))]


def _stalls(dice: Random, size: int, ms: int) -> list[Step]:
    """Draw syncs that stall: most of them on the event loop's thread, the others on the second."""
    draw_one = _Draw(dice, size)
    return [
        Step(
            dice.randint(0, ms - 5_000),
            "stalled_sync",
            (draw_one.who(), draw_one.ms(200, 5_000), dice.random() < 0.7),
        )
        for _ in range(dice.choice((0, 1, 3)))
    ]


def _absences(dice: Random, size: int, ms: int) -> list[Step]:
    """Draw absences that are long enough for the log to move on."""
    draw_one = _Draw(dice, size)
    absences = []
    for _ in range(dice.randint(2, 4)):
        at = dice.randint(0, ms - 6_000)
        who = dice.randrange(size)
        long_ms = draw_one.ms(2_500, 6_000)
        fault = dice.choice((("crash", (who, long_ms)), ("partition", ((who,), 0, long_ms))))
        absences.append(Step(at, *fault))
    return absences


def _steps(dice: Random, size: int, ms: int) -> list[Step]:
    kinds = [name for name in _DRAWS if dice.random() < 0.5]
    kinds = kinds if len(kinds) > 2 else list(_DRAWS)
    weights = [dice.uniform(0.2, 1.0) for _ in kinds]
    count = dice.randint(STEPS_MIN, 24)
    moments = sorted(dice.randint(0, ms) for _ in range(count))
    return draw_faults(dice, size, moments, dice.choices(kinds, weights, k=count))


def draw_faults(dice: Random, size: int, moments: list[int], names: list[str]) -> list[Step]:
    """Draw the arguments of these faults."""
    draw_one = _Draw(dice, size)
    draws = _DRAWS | {"thief": lambda _draw: ()}  # a plan draws thieves apart from the others
    return [Step(at, name, draws[name](draw_one)) for at, name in zip(moments, names, strict=True)]


def _when(step: Step) -> int:
    return step.at_ms


def _changes(dice: Random, ms: int) -> list[Step]:
    """Draw membership changes. Members are added first, so that others can leave."""
    moments = sorted(dice.randint(0, ms) for _ in range(dice.randint(6, 14)))
    found = []
    for place, at in enumerate(moments):
        what = dice.choice(CHANGES) if place else "grow"
        who = LEADER if dice.random() < 0.4 else dice.randrange(100)
        found.append(Step(at, "change", (what, who)))
    return found


class _Draw:
    """Draws the arguments of one fault."""

    def __init__(self, dice: Random, size: int) -> None:
        self.dice = dice
        self.size = size

    def who(self) -> int:
        return LEADER if self.dice.random() < 0.35 else self.dice.randrange(self.size)

    def some(self) -> tuple[int, ...]:
        if self.dice.random() < 0.4:
            return (self.who(),)
        return tuple(
            self.dice.sample(range(self.size), self.dice.randint(1, max(self.size // 2, 1)))
        )

    def ms(self, low: int, high: int) -> int:
        """Draw a duration. Short ones are as likely as long ones."""
        return int(low * (high / low) ** self.dice.random())

    def delays(self) -> tuple[int, int]:
        low = self.dice.choice((30, 1_000, 10_000))
        return low, low * self.dice.randint(2, 12)


_DRAWS: dict[str, Callable[[_Draw], tuple[Any, ...]]] = {
    "crash": lambda d: (d.who(), d.ms(1, 4_000)),
    "power_cut": lambda d: (d.ms(1, 1_000),),
    "crash_inside": lambda d: (
        d.who(),
        d.dice.randint(0, 20),
        d.dice.random() < 0.5,
        d.ms(500, 3_000),
    ),
    "pause": lambda d: (d.who(), d.ms(10, 4_000)),
    "clock_rate": lambda d: (d.who(), d.dice.uniform(0.5, 2.0), d.ms(1_000, 15_000)),
    "wall_jump": lambda d: (d.who(), d.dice.choice((-1, 1)) * d.ms(1_000, 10**11)),
    "partition": lambda d: (d.some(), d.dice.choice((0, 0, 1, 2)), d.ms(100, 5_000)),
    "comeback": lambda d: (d.ms(1_200, 2_500),),
    "swizzle": lambda d: (d.some(), d.ms(100, 2_000)),
    "weather": lambda d: (
        d.dice.choice((0.0, d.dice.uniform(0, 0.3))),
        d.dice.choice((0.0, d.dice.uniform(0, 0.5))),
        d.delays(),
        d.ms(1_000, 12_000),
    ),
    "slow_disk": lambda d: (d.who(), (1_000, d.ms(2_000, 1_000_000)), d.ms(500, 6_000)),
    "failing_sync": lambda d: (
        d.who(),
        d.dice.choice(("log", "log", "state", "watermark")),
        d.dice.random() < 0.5,
        d.ms(200, 3_000),
    ),
    "full_disk": lambda d: (d.who(), d.ms(200, 3_000)),
    "low_space": lambda d: (d.some(), d.dice.choice((1, 2)), d.ms(200, 4_000)),
    "older_files": lambda d: (
        d.who(),
        d.dice.choice(("log", "state", "watermark")),
        d.ms(200, 5_000),
    ),
    "rot": lambda d: (d.who(), d.dice.choice(ROTS), d.dice.random() < 0.5),
    "wipe": lambda d: (d.who(),),
}
