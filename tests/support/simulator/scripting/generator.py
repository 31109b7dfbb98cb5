"""Generates a schedule of client requests and faults from a seed and a profile.

A profile selects a few kinds of fault, as in swarm testing: the fewer kinds a run mixes, the deeper
it explores each. The steps are script commands (see `commands`).

A session numbers a client's writes, so that the cluster can deduplicate retries.

In these commands, `candidates` lets only the named nodes campaign, and `sync` sets the range of a
node's fsync latency. `hold` delays matching messages until `release`, `drop` discards them, and
`clear-rules` ends both. The `ttl` of a request is its timeout.
"""

from random import Random
from typing import NamedTuple

from dkv._limits import MS
from tests.support.simulator.scripting.schedule import Schedule, Step

DELAYED_MESSAGE_TYPES = (
    "HeartbeatResponse",
    "AppendAccepted",
    "AppendEntries",
    "Heartbeat",
    "Commit",
    "all",
)
SESSIONS = 3


class Profile(NamedTuple):
    """The parameters of generated schedules.

    Attributes:
        faults: The faults to choose from. "crash" refers to `ScheduleGenerator._crash`, and so on.
        sizes: The cluster sizes to choose from.
        seconds: The duration in virtual time.
        gap_ms: The minimum and maximum interval between faults.
        requests_per_second: The client load.
        reads: The fraction of requests that are reads.
        settings: Options for the `create` command.
        slow_syncs: Whether all disks are slow.
        first: The node that may become the first leader, or "all".
        during_bootstrap: Whether faults begin before the cluster has bootstrapped.
        delays: The network latency ranges to choose from.
        loss: The maximum probability that a frame is lost.
        duplication: The maximum probability that a frame is duplicated.
    """

    faults: tuple[str, ...]
    sizes: tuple[int, ...] = (3, 3, 5)
    seconds: int = 6
    gap_ms: tuple[int, int] = (50, 700)
    requests_per_second: int = 60
    reads: float = 0.4
    settings: str = ""
    slow_syncs: bool = False
    first: str = "all"
    during_bootstrap: bool = False
    delays: tuple[str, ...] = ("30us 300us", "100us 5ms", "1ms 40ms")
    loss: float = 0.05
    duplication: float = 0.2


GENERAL_FAULTS = (
    "crash",
    "partition",
    "block",
    "pause",
    "crash_during_write",
    "hold",
    "slow_disk",
    "power_cut",
)


class ScheduleGenerator:
    def __init__(self, profile: Profile, seed: int) -> None:
        self.profile = profile
        # The label in the seed is arbitrary, but changing it would alter every recorded run.
        self.rng = Random(f"storm {seed}")
        self.names = [f"n{i}" for i in range(1, self.rng.choice(profile.sizes) + 1)]
        self.seed = seed
        self.steps: list[Step] = []
        self._sequence = [0] * SESSIONS
        self._value = 0
        self._now_us = 0

    def schedule(self) -> Schedule:
        profile = self.profile
        if profile.during_bootstrap:
            self._disrupt_bootstrap()
        self._at(0, *[f"open {self._pick_node()} as s{i} ttl 5s" for i in range(SESSIONS)])
        self._add_load(200, profile.seconds * 1_000)
        now_ms = 300
        while now_ms < profile.seconds * 1_000:
            self._now_us = now_ms * MS
            getattr(self, f"_{self.rng.choice(profile.faults)}")()
            now_ms += self.rng.randint(*profile.gap_ms)
        return Schedule(
            self._build_setup(), tuple(sorted(self.steps, key=lambda step: step.when_us))
        )

    def _build_setup(self) -> tuple[str, ...]:
        profile = self.profile
        rng = self.rng
        setup = [f"create {len(self.names)} nodes seed={self.seed} {profile.settings}".strip()]
        setup.append(f"candidates {profile.first}")
        setup += [] if profile.during_bootstrap else ["start", "until serving"]
        setup.append(f"delay {rng.choice(profile.delays)}")
        setup.append(f"loss {rng.uniform(0, profile.loss):.3f}")
        setup.append(f"duplication {rng.uniform(0, profile.duplication):.3f}")
        if profile.slow_syncs:
            setup += [f"sync {name} 2ms {rng.choice((40, 400))}ms" for name in self.names]
        return tuple(setup)

    # -- load ------------------------------------------------------------------------------------
    def _add_load(self, from_ms: int, until_ms: int) -> None:
        count = self.profile.requests_per_second * (until_ms - from_ms) // 1_000
        for when in sorted(self.rng.randint(from_ms, until_ms) for _ in range(count)):
            self._now_us = when * MS + self.rng.randint(0, 999)
            self._add_request(self._pick_node())

    def _add_request(self, node: str) -> None:
        key = f"k{self.rng.randint(0, 4)}"
        if self.rng.random() < self.profile.reads:
            consistency = " serializable" if self.rng.random() < 0.1 else ""
            self._at(0, f"get {node} {key} ttl {self.rng.choice((300, 1_500))}ms{consistency}")
            return
        self._value += 1
        put = f"{key} v{self._value} ttl {self.rng.choice((300, 1_500))}ms"
        if self.rng.random() < 0.3:
            self._at(0, f"put {node} {put}")
            return
        for _ in range(self.rng.choice((0, 0, 1, 2))):
            self._value += 1
            put += f" and k{self.rng.randint(0, 4)} v{self._value}"
            # This condition usually fails.
            put += " expected 1" if self.rng.random() < 0.2 else ""
        session = self.rng.randrange(SESSIONS)
        count = 1 + put.count(" and ")
        first = self._sequence[session] + 1
        self._sequence[session] += count
        self._at(0, f"put {node} {put} session s{session} {first}")
        # Simulate a buggy client that reuses a sequence number.
        if self.rng.random() < 0.1:
            self._value += 1
            reused_sequence = first + self.rng.randrange(count)
            self._at(0, f"put {node} k0 v{self._value} session s{session} {reused_sequence}")
        while self.rng.random() < 0.4:
            retry = f"put {self._pick_node()} {put} session s{session} {first}"
            self._at(self.rng.randint(100, 3_500), retry)

    def _pick_node(self) -> str:
        return self.rng.choice(self.names)

    def _pick_victim(self) -> str:
        """Choose the leader half of the time, because faults on the leader expose more bugs."""
        return self.rng.choice(("leader", self._pick_node()))

    def _at(self, after_ms: int, *commands: str) -> None:
        for command in commands:
            verb, *arguments = command.split()
            self.steps.append(Step(self._now_us + after_ms * MS, verb, tuple(arguments)))

    # -- faults ----------------------------------------------------------------------------------
    def _crash(self) -> None:
        self._at(0, f"crash {self._pick_victim()}")
        self._at(self.rng.randint(1, 1_500), "start")

    def _power_cut(self) -> None:
        self._at(0, "crash")
        self._at(self.rng.randint(1, 600), "start")

    def _partition(self) -> None:
        self._at(0, f"partition {self._pick_victim()}")
        self._at(self.rng.randint(100, 2_500), "heal")

    def _block(self) -> None:
        """Block one direction."""
        victim = self._pick_victim()
        other = self._pick_node()
        self._at(
            0, f"block {victim} {other}" if self.rng.random() < 0.5 else f"block {other} {victim}"
        )
        self._at(self.rng.randint(100, 2_500), "heal")

    def _pause(self) -> None:
        self._at(0, f"pause {self._pick_victim()}")
        self._at(self.rng.randint(10, 2_500), "resume")

    def _crash_during_write(self) -> None:
        when = self.rng.choice(("before", "after"))
        self._at(0, f"crash-at-step {self._pick_victim()} {self.rng.randint(0, 20)} {when}")
        self._at(self.rng.randint(300, 1_500), "start")

    def _hold(self) -> None:
        """Delay messages, and possibly duplicate or reorder them."""
        direction = self.rng.choice(("to", "from"))
        kind = self.rng.choice(DELAYED_MESSAGE_TYPES)
        self._at(0, f"hold {kind} {direction} {self._pick_victim()}")
        modifier = self.rng.choice(("", " reversed", " twice", " twice"))
        self._at(self.rng.randint(50, 2_500), "clear-rules", f"release{modifier}")

    def _slow_disk(self) -> None:
        name = self._pick_node()
        self._at(0, f"sync {name} 50ms 900ms")
        self._at(self.rng.randint(200, 2_000), f"sync {name} 1ms 9ms")

    # -- faults that expose specific bugs, which the mutation tests inject -------------------------
    def _paused_leader(self) -> None:
        """Pause the leader through an election, and send reads around the time it resumes."""
        self._at(0, "pause leader")
        resume_ms = self.rng.randint(700, 2_500)
        name = self._pick_node()
        for after_ms in range(0, 60, 6):
            self._at(resume_ms - 30 + after_ms, f"get {name} k{after_ms % 5} ttl 1s")
        self._at(resume_ms, "resume")

    def _isolated_leader(self) -> None:
        """Partition the leader during reads, and delay its heartbeat responses past an election."""
        self._at(0, "hold HeartbeatResponse to leader")
        self._at(self.rng.randint(50, 400), "partition leader")
        after_ms = self.rng.randint(900, 2_500)
        for _ in range(8):
            self._at(after_ms - self.rng.randint(0, 40), f"get {self._pick_node()} k1 ttl 2s")
        self._at(after_ms, "clear-rules", self.rng.choice(("release", "release twice")))
        self._at(after_ms + self.rng.randint(50, 800), "heal")

    def _quick_restart(self) -> None:
        """Restart a node, and send it requests at once."""
        name = self._pick_node()
        self._at(0, f"crash {name}")
        restart_ms = self.rng.randint(1, 60)
        self._at(restart_ms, f"start {name}")
        for _ in range(12):
            self._now_us += self.rng.randint(1, 30) * MS
            self._add_request(name)

    def _full_disk(self) -> None:
        name = self._pick_node()
        step = self.rng.choice(("state.add", "state.add", "state.commit", "log.replace"))
        self._at(0, f"fail-disk {name} {step}")
        self._at(self.rng.randint(20, 300), f"repair-disk {name}")
        self._at(self.rng.randint(400, 1_200), "start")

    def _compaction(self) -> None:
        """Delete keys and compact during a paginated listing, and crash a node while it purges."""
        randint = self.rng.randint
        self._at(randint(0, 100), f"list-pages {self._pick_node()} {randint(20, 400)}ms")
        for _ in range(randint(2, 6)):
            self._at(randint(0, 200), f"delete {self._pick_node()} k{randint(0, 4)} ttl 1s")
        compact_ms = randint(150, 400)
        self._at(compact_ms, f"compact {self._pick_node()} ttl 1s")
        self._at(compact_ms + randint(5, 2_000), f"crash {self._pick_node()}")
        self._at(compact_ms + randint(2_000, 2_400), "start")

    def _split_vote(self) -> None:
        """Let two nodes campaign at the same moment while there is no leader."""
        first, second = self.rng.sample(self.names, 2)
        self._at(0, "pause leader")
        after_ms = self.rng.randint(510, 700)
        self._at(after_ms, f"campaign {first} {second}")
        self._at(after_ms + self.rng.randint(0, 900), "resume")

    def _corrupt_log(self) -> None:
        # "watermark" selects the last entry that the node has recorded on disk as committed.
        command = self.rng.choice(
            ("truncate-log {}", "corrupt-entry {} last", "corrupt-entry {} watermark")
        )
        self._at(0, command.format(self._pick_node()))
        self._at(self.rng.randint(1, 900), "start")

    def _wipe(self) -> None:
        """Wipe one of the two nodes that have an entry, and partition the other."""
        isolated_node, wiped_node, lagging_node = self.rng.sample(self.names, 3)
        self._at(0, f"drop AppendEntries to {lagging_node}")
        after_ms = self.rng.randint(100, 400)
        self._at(after_ms, f"wipe {wiped_node}", f"partition {isolated_node}", "clear-rules")
        self._at(after_ms + self.rng.randint(1, 300), "start")
        self._at(after_ms + self.rng.randint(1_500, 2_500), "heal")

    def _roll_back(self) -> None:
        """Roll back a data directory, possibly during a leader change or a full outage."""
        name = self._pick_node()
        self._at(0, f"copy-disk {name}")
        restart_ms = self.rng.randint(500, 2_500)
        self._at(restart_ms - 10, self.rng.choice(("crash leader", "crash", f"crash {name}")))
        self._at(restart_ms, f"roll-back {name}")
        self._at(restart_ms + self.rng.randint(1, 300), "start")

    def _rolled_back_majority(self) -> None:
        """Form a majority from a rolled-back node and two nodes that lack the lost entries.

        n4 and n5 are down while the others write. n4 returns and learns which index n2 has
        acknowledged, but receives no entries. Then n2 is rolled back, and only n2, n4 and n5 run.
        """
        randint = self.rng.randint
        self._at(0, "copy-disk n2", "crash n4 n5")
        restart_ms = 1_200 + randint(0, 300)
        self._at(restart_ms, "drop AppendEntries to n4", "start n4")
        failure_ms = restart_ms + 2_600 + randint(0, 300)
        self._at(failure_ms, "crash", "roll-back n2", "clear-rules", "start n2 n4 n5")
        self._at(failure_ms + 3_000, "start")

    def _long_outage(self) -> None:
        """Keep a node down until it needs a snapshot."""
        name = self._pick_node()
        self._at(0, f"crash {name}")
        self._at(self.rng.randint(1_500, 3_000), f"start {name}")

    def _change(self) -> None:
        change = self.rng.choice(("grow", "grow", "shrink", "replace", "transfer"))
        # The target is the index of a voter, or -1 for the leader.
        target = self.rng.choice((-1, self.rng.randrange(20)))
        self._at(0, f"change {change} {target}")

    def _attack(self) -> None:
        self._at(0, "forge-messages")

    def _two_adds(self) -> None:
        """Reproduce the first single-server change bug of raft-dev, 10 July 2015.

        A leader adds n5, and only n5 receives the entry. The next leader adds n6 before committing
        an entry of its own term. Then the first leader returns with a disjoint quorum.
        """
        randint = self.rng.randint
        self._at(0, "start-new n5 n6", "admin n1 add n5 learner")
        self._at(100, "admin n1 add n6 learner")
        self._at(200, "admin n1 join n5")
        self._at(300, "admin n1 join n6")
        self._at(800, "drop AppendEntries from n1 to n2,n3,n4,n6", "admin n1 promote n5 force")
        self._at(850, "partition n1 n5", "candidates n2", "drop AppendEntries from n2 to n4")
        self._at(1_900, "campaign n2")
        self._at(1_900 + randint(50, 200), "admin n2 promote n6 force")
        failure_ms = 2_200 + randint(50, 200)
        self._at(failure_ms, "clear-rules", "heal", "partition n2 n3 n6", "candidates n1")
        # The first campaign only teaches n1 the current term.
        self._at(failure_ms + 600, "campaign n1")
        self._at(failure_ms + 650, "campaign n1")

    def _concurrent_promotions(self) -> None:
        """Promote two learners before any other voter has received the first promotion."""
        randint = self.rng.randint
        self._at(0, "start-new n4 n5", "admin n1 add n4 learner")
        self._at(100, "admin n1 add n5 learner")
        self._at(200, "admin n1 join n4")
        self._at(300, "admin n1 join n5")
        self._at(800, "drop AppendEntries from n1 to n2,n3", "admin n1 promote n4 force")
        self._at(800 + randint(1, 30), "admin n1 promote n5 force")
        self._at(850, "partition n1 n4 n5", "candidates all")
        self._at(2_500 + randint(0, 500), "clear-rules", "heal")

    def _unknown_leader(self) -> None:
        """n3 is down while n4 joins. n4 leads when n3 returns."""
        randint = self.rng.randint
        self._at(0, "crash n3", "start-new n4", "admin n1 add n4")
        self._at(100, "admin n1 join n4")
        transfer_ms = 1_000 + randint(0, 500)
        self._at(transfer_ms, "candidates n1 n4", "admin n1 transfer n4")
        self._at(transfer_ms + randint(200, 900), "start n3", "candidates n4")

    def _truncated_config(self) -> None:
        """Have n2 overwrite a removal that the partitioned n1 has appended, then reelect n1."""
        randint = self.rng.randint
        self._at(300, "partition n1", "admin n1 remove n4 force", "candidates n2")
        self._at(1_600, "campaign n2")
        self._at(1_900 + randint(0, 100), "heal", "candidates n1")
        crash_ms = 2_200 + randint(0, 100)
        self._at(crash_ms, "crash n2")
        self._at(crash_ms + 600, "campaign n1")
        self._at(crash_ms + 1_200, "candidates all", "start n2")

    def _leader_removal(self) -> None:
        """Have the leader remove itself while only one of its two followers receives entries."""
        randint = self.rng.randint
        self._at(300, "drop AppendEntries from n1 to n3", "admin n1 remove n1 force")
        self._at(300 + randint(20, 400), "crash n2")
        self._at(1_500 + randint(0, 500), "clear-rules")
        self._at(2_500, "start n2")

    def _copied_key(self) -> None:
        """Attack with a replaced node's key while the leader's own removal is uncommitted."""
        randint = self.rng.randint
        self._at(0, "change replace 1")
        self._at(2_500, "drop AppendAccepted from n2,n3 to n1", "admin n1 remove n1 force")
        self._at(2_500 + randint(20, 200), "forge-messages")
        self._at(3_000, "clear-rules")

    def _figure_8(self) -> None:
        """Reproduce figure 8 of the Raft paper with random timing: n1, n5, n1 and n5 lead."""
        randint = self.rng.randint
        self._at(300, "drop AppendEntries from n1 to n3,n4,n5")
        self._at(
            300 + randint(20, 150),
            "crash n1",
            "candidates n5",
            "clear-rules",
            "drop AppendEntries from n5",
        )
        self._at(1_100, "campaign n5")
        self._at(1_100 + randint(40, 150), "crash n5", "start n1", "candidates n1", "clear-rules")
        self._at(1_300, "drop AppendEntries from n1 to n4,n5")
        self._at(1_900, "campaign n1")  # The first campaign only teaches n1 the current term.
        self._at(1_950, "campaign n1")
        failure_ms = 1_950 + randint(40, 160)
        self._at(failure_ms, "crash n1", "partition n1", "start n5", "candidates n5", "clear-rules")
        self._at(failure_ms + 100, "heal")
        self._at(2_700, "campaign n5")
        self._at(3_300, "start n1")

    def _stale_acks(self) -> None:
        """Reelect n1, then deliver acknowledgements from its first term for truncated entries."""
        randint = self.rng.randint
        for after_ms in range(300, 350):
            self._value += 1
            self._at(after_ms, f"put n1 k0 v{self._value} ttl 300ms")
        self._at(300, "hold AppendAccepted from n2 to n1", "drop AppendEntries from n1 to n3,n4,n5")
        self._at(300 + randint(50, 300), "partition n1 n2", "candidates n3 n4 n5")
        self._at(2_000, "clear-rules", "heal", "candidates n1")
        self._at(2_000 + randint(100, 300), "partition n2", "pause leader")
        self._at(3_000, "campaign n1")
        self._at(3_000 + randint(50, 500), "release")
        self._at(4_000, "resume", "heal")

    def _stale_heartbeats(self) -> None:
        """Deliver old heartbeat responses to a deposed leader that has new reads pending.

        n1 pauses before it receives the responses. n2 is partitioned with n1 and has a slow clock,
        so it still forwards reads to n1 long after the others have elected a new leader.
        """
        randint = self.rng.randint
        self._at(0, "clock n2 0.25")
        self._at(700, "hold HeartbeatResponse from n3,n4,n5 to n1")
        pause_ms = 700 + randint(50, 250)
        self._at(pause_ms, "pause n1", "partition n1 n2", "candidates n3 n4 n5")
        resume_ms = pause_ms + randint(1_200, 1_700)
        for before_ms in (20, 15, 10):
            self._at(resume_ms - before_ms, f"get n2 k{randint(0, 4)} ttl 4s")
        self._at(resume_ms, "clear-rules", "release", "resume n1")
        self._at(resume_ms + randint(300, 900), "heal", "clock n2 1.0", "candidates all")

    def _disrupt_bootstrap(self) -> None:
        """Start two of three nodes, then partition one, wipe the other and start the third."""
        isolated_node, wiped_node, late_node = self.rng.sample(self.names, 3)
        self._at(0, f"start {isolated_node} {wiped_node}")
        after_ms = self.rng.randint(1_000, 2_500)
        self._at(
            after_ms,
            f"partition {isolated_node}",
            f"wipe {wiped_node}",
            f"start {wiped_node} {late_node}",
        )
        self._at(after_ms + self.rng.randint(1_500, 2_500), "heal")
