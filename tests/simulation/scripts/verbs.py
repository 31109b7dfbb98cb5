"""The commands of a script, one method each: `> crash n1` calls `crash("n1")`.

A command that finds nothing to do, such as to pause a node that is down, does nothing, because a
shrunk script has gaps. Recorded steps use the same commands (see `steps`).
"""

from random import Random
from typing import Any

from msgspec import structs

from dkv.kv.steps import StepSizes
from dkv.limits import (
    DEFAULT_REQUEST_TTL_MS,
    MS,
    RETENTION,
    SECOND,
    ClusterLimits,
    LogRetention,
    Timing,
)
from dkv.messages.messages import MAX_APPEND_BYTES
from dkv.protocol.ops import operation
from tests.simulation.random import Step
from tests.simulation.random.churn import Churn
from tests.simulation.scripts.cluster import Asked, ScriptCluster
from tests.simulation.scripts.facts import look, objection, rule_of
from tests.simulation.scripts.language import microseconds
from tests.simulation.scripts.prepare import prepare
from tests.simulation.scripts.seeds import read_step
from tests.support.outcome import Outcome
from tests.support.simulator.forgery import send_forged_messages
from tests.support.simulator.rollback import is_rollback_detectable
from tests.support.stores import FaultInjector, SimDisk

WITHIN_US = 20 * SECOND
LIVE_WITHIN_US = 10 * SECOND


class Interpreter:
    """Executes commands on a simulated cluster, which the command `world` creates."""

    def __init__(self) -> None:
        self.cluster: ScriptCluster = None  # type: ignore[assignment]  # a script begins with `world`
        self.seed_number = 0  # if the script repeats a seed (see `seeds`)
        self.faults: list[Step] = []
        self._logs: dict[str, list[int]] = {}
        self._terms: dict[str, int] = {}
        self._churn: Churn | None = None
        self._images: dict[str, SimDisk] = {}

    def execute(self, command: str) -> None:
        verb, *words = command.split()
        method = getattr(self, verb.replace("-", "_"))
        if {"leader", "follower"} & set(words) and verb != "until":
            roles = self._roles()
            if not roles:
                return  # there is no leader: skip the step
            words = [roles.get(word, word) for word in words]
        method(*words)

    def _roles(self) -> dict[str, str]:
        """Return the nodes that a recorded step calls `leader` and `follower`."""
        leader = self._world.leader()
        others = [n for n in self._world.running() if n != leader]
        return {"leader": leader, "follower": others[0]} if leader and others else {}

    @property
    def _world(self) -> Any:
        return self.cluster.world

    # -- a seed of the simulator -------------------------------------------------------------------
    def seed(self, number: str) -> None:
        self.seed_number = int(number)

    def at(self, when: str, fault: str, arguments: str) -> None:
        """`at 1200ms crash [0,500]`: a fault of tests.simulation.random, and its time."""
        self.faults.append(read_step(when, fault, arguments))

    # -- the world -------------------------------------------------------------------------------
    def world(self, size: str, _nodes: str, *settings: str) -> None:
        """`world 3 nodes seed=7 steady session_ttl=2s state_hash_entries=16 log_entries=8`"""
        given = dict(s.split("=") if "=" in s else (s, "") for s in settings)
        timing = Timing()
        limits = ClusterLimits()
        if "steady" in given:  # a leader without a majority does not step down
            timing = timing._replace(step_down_us=3_600 * SECOND)
        if "session_ttl" in given:
            limits = limits._replace(session_ttl_ms=microseconds(given["session_ttl"]) // MS)
        if "state_hash_entries" in given:
            limits = limits._replace(state_hash_entries=int(given["state_hash_entries"]))
        kept = int(given.get("log_entries", RETENTION.entries))
        retention = LogRetention(kept // 2, kept, 1) if "log_entries" in given else RETENTION
        steps = ("chunk_bytes", "compaction_drops")
        sizes = StepSizes(**{name: int(given[name]) for name in steps if name in given})
        names = tuple(f"n{i}" for i in range(1, int(size) + 1))
        self.cluster = ScriptCluster(
            names,
            int(given.get("seed", 1)),
            timing=timing,
            limits=limits,
            retention=retention,
            sizes=sizes,
            append_bytes=int(given.get("append_bytes", MAX_APPEND_BYTES)),
        )

    def log(self, name: str, *terms: str) -> None:
        self._logs[name] = [int(t) for t in terms]

    def term(self, number: str, *names: str) -> None:
        """The last term that nodes with a prepared log have seen: these nodes, or all."""
        for name in names or self._world.names:
            self._terms[name] = int(number)

    def loss(self, share: str) -> None:
        self._world.loss = float(share)

    def duplication(self, share: str) -> None:
        self._world.duplication = float(share)

    def delay(self, least: str, most: str) -> None:
        self._world.delay_us = (microseconds(least), microseconds(most))

    def sync(self, name: str, least: str, most: str) -> None:
        self._world.nodes[name].sync_us = (microseconds(least), microseconds(most))

    def clock(self, name: str, rate: str) -> None:
        self._world.set_clock_rate(name, float(rate))

    # -- time ------------------------------------------------------------------------------------
    def run(self, time: str) -> None:
        self._world.run(microseconds(time))

    def until(self, *words: str) -> None:
        """Wait for `serving n1 n2`, or for any fact, such as `n1: leader`. May end in `within
        300ms`."""
        within_us = WITHIN_US
        if "within" in words:
            within_us = microseconds(words[-1])
            words = words[:-2]
        text = " ".join(words)
        if words[0] == "serving":
            reached = self.cluster.until(lambda: self._world.is_serving(*words[1:]), within_us)
        else:
            reached = self.cluster.until(lambda: objection(self.cluster, text) is None, within_us)
        missing = objection(self.cluster, text) if words[0] != "serving" else "does not serve"
        assert reached, f"not within {within_us // MS} ms: {missing}; {self._world.describe()}"

    def remember(self) -> None:
        """Remember the current state. The words `same` and `+1` in facts compare with it."""
        self.cluster.before = {name: look(self.cluster, name) for name in self._world.names}

    # -- nodes -----------------------------------------------------------------------------------
    def start(self, *names: str) -> None:
        if self._logs:
            prepare(self._world, self._logs, self._terms)
            self._logs = {}
        for name in names or self._world.names:
            node = self._world.nodes[name]
            if node.actors is None and (node.exit_error is None or name in self.cluster.damaged):
                self._world.start_node(name)

    def crash(self, *names: str) -> None:
        """Kill the nodes and cut their power."""
        for name in names or self._world.names:
            self._world.crash(name)
            self.cluster.forget_stuck(name)

    def pause(self, *names: str) -> None:
        for name in names:
            self._world.pause(name)

    def resume(self, *names: str) -> None:
        for name in names or self._world.names:
            if self._world.nodes[name].paused:
                self._world.resume(name)

    def candidates(self, *names: str) -> None:
        """Let only these nodes campaign (`all`: every node). Pre-votes of others are lost."""
        self.cluster.candidates = frozenset(self._world.names if names == ("all",) else names)

    def campaign(self, *names: str) -> None:
        """Let the election timeouts of these nodes expire."""
        for name in names:
            node = self._world.nodes[name]
            if node.actors is not None and hasattr(node.raft, "role") and not node.is_leader:
                node.raft.role.deadline = node.raft.now.us
            self.cluster.turn_now(name)

    def elect(self, name: str) -> None:
        """Let this node campaign until it leads. No other node may."""
        self.candidates(name)
        self.run("1ms")
        self.campaign(name)
        self.until(f"{name}:", "leader", "within", "3s")

    # -- the network -----------------------------------------------------------------------------
    def cut(self, *names: str) -> None:
        """Stop all letters between these nodes and the others."""
        self._world.partition(*names)

    def block(self, sender: str, receiver: str) -> None:
        self._world.blocked.add((sender, receiver))

    def heal(self) -> None:
        self._world.heal()

    def hold(self, *words: str) -> None:
        """`hold AppendEntries from n1 to n2,n3`: hold these letters back until they are released."""
        self.cluster.rules.append(rule_of(self.cluster, list(words)))

    def drop(self, *words: str) -> None:
        self.cluster.rules.append(rule_of(self.cluster, list(words), holds=False))

    def let(self, *_through: str) -> None:
        """`let all through`: end all rules of `hold` and `drop`. What was held stays held."""
        self.cluster.rules.clear()

    def release(self, *words: str) -> None:
        """`release AppendEntries from n1 reversed twice`: deliver held letters, even across a cut."""
        kept = [w for w in words if w not in ("reversed", "twice")]
        frames = self.cluster.take_held(rule_of(self.cluster, kept))
        if "reversed" in words:
            frames.reverse()
        self.cluster.release(frames * (2 if "twice" in words else 1))

    # -- disks -----------------------------------------------------------------------------------
    def hold_writes(self, *names: str) -> None:
        """Let the logs of these nodes answer nothing, as during a long sync."""
        for name in names:
            self.cluster.stick(name)

    def finish_writes(self, name: str, count: str = "") -> None:
        self.cluster.loosen(name, int(count) if count else None)

    def fuse(self, name: str, steps: str, when: str) -> None:
        """Cut the node's power before or after so many further steps of its disk."""
        fuse: FaultInjector = self._world.nodes[name].disk.injector
        fuse.crash_at = len(fuse.steps) + int(steps)
        fuse.crash_after = when == "after"

    def defuse(self) -> None:
        for node in self._world.nodes.values():
            node.disk.injector.crash_at = None

    def fail(self, name: str, step: str) -> None:
        """Let the next step of this name fail on the node's disk, as on a full disk."""
        self._world.nodes[name].disk.injector.fail_next = step
        self.cluster.damaged.add(name)  # it may end, and be started again

    def works(self, name: str) -> None:
        """Repair the node's disk."""
        self._world.nodes[name].disk.injector.fail_next = ""

    def wipe(self, name: str) -> None:
        """Empty the node's data directory, unless that could lose data."""
        if self._may_harm(name):
            self.crash(name)
            self._world.wipe(name)

    def shorten(self, name: str) -> None:
        """Cut the node's log off at the last entry that its watermark knows."""
        disk = self._world.nodes[name].disk
        if self._may_harm(name):
            self.crash(name)
            seen = _watermark_index(disk)
            if seen in disk.entries:
                for index in [i for i in disk.entries if i >= seen]:
                    del disk.entries[index]
                self.cluster.must_refuse.add(name)

    def flip(self, name: str, which: str) -> None:
        """Flip a bit in the `last` entry of the log, or in the last one of the watermark
        (`seen`)."""
        disk = self._world.nodes[name].disk
        if self._may_harm(name):
            self.crash(name)
            index = max(disk.entries, default=0) if which == "last" else _watermark_index(disk)
            entry = disk.entries.get(index)
            if entry is not None and index > 1:
                flipped = bytes([*entry.payload[:-1], *(b ^ 1 for b in entry.payload[-1:])])
                disk.entries[index] = structs.replace(
                    entry, payload=flipped, wall_ms=entry.wall_ms ^ 1
                )
                self.cluster.must_refuse.add(name)

    def image(self, name: str) -> None:
        """Copy the node's whole directory, as a power cut would leave it."""
        self._images[name] = self._world.nodes[name].disk.copy()

    def roll_back(self, name: str) -> None:
        """Put the copy back, if other members can know what it lacks."""
        image = self._images.pop(name, None)
        world = self._world
        if image is None or not is_rollback_detectable(world, name, image):
            return
        if self._may_harm(name):
            self.crash(name)
            world.nodes[name].disk.roll_back(image)
            self.cluster.must_refuse.add(name)

    def _may_harm(self, name: str) -> bool:
        """Return whether the disk may be damaged: each only once, and only a minority of all."""
        harmed = self.cluster.damaged | {name}
        if name in self.cluster.damaged or 2 * len(harmed) >= len(self._world.names):
            return False
        self.cluster.damaged.add(name)
        self._world.invariants.tampered_nodes.add(name)
        return True

    # -- the membership --------------------------------------------------------------------------
    def thief(self) -> None:
        """Send lies with the keys of all removed members."""
        send_forged_messages(self._world, self._world.rng)

    def newcomer(self, *names: str) -> None:
        """Start nodes with empty disks. They know the members, but are not members."""
        for name in names:
            self._world.create_joining_node(name)
            self._world.start_node(name)

    def ask(self, node: str, op: str, name: str = "", *words: str) -> None:
        """`ask n1 promote n5 force as p1`: add, join, promote, remove, transfer."""
        if self._world.nodes[node].actors is None:
            return
        fields: dict[str, Any] = {"name": name}
        if op == "join":
            disk = self._world.nodes[name].actors.disk_id
            address = {"peer_address": f"{name}:2380", "client_address": f"{name}:3000"}
            fields = {"name": name, "disk": disk, **address}
        fields |= {word: True for word in words if word in ("force", "learner")}
        called = {"transfer": "leader_transfer", "join": "join"}.get(op, f"member_{op}")
        number = self._world.submit_admin(node, called, **fields)
        if "as" in words:
            self.cluster.questions[words[-1]] = number

    def change(self, what: str, who: str) -> None:
        """`change grow 3`: a membership change as in `tests.simulation.random.churn`."""
        if self._churn is None:
            world = self._world
            self._churn = Churn(world, Random(f"churn {world.seed}"), self.cluster.damaged)
        self._churn.do(what, int(who))

    # -- the end ---------------------------------------------------------------------------------
    def calm(self) -> None:
        """End all faults, and start the nodes that are down."""
        world = self._world
        self.heal()
        self.let()
        self.defuse()
        self.candidates("all")
        self.cluster.release(self.cluster.take_held(rule_of(self.cluster, [])))
        world.loss = 0.0
        world.duplication = 0.0
        world.delay_us = (30, 300)
        for name, node in world.nodes.items():
            node.sync_us = (200, 3_000)
            world.set_clock_rate(name, 1.0)
            node.disk.injector.fail_next = ""
            self.cluster.loosen(name, None)
        self.resume()
        self.start()
        if self._churn is not None:
            self._churn.over = True

    def settle(self) -> None:
        """Check that within ten seconds the cluster serves and replicates a write."""
        world = self._world
        if self._members() != list(world.names):
            world.run(2 * SECOND)  # removed nodes learn of it; invited ones do not join any more

        def well() -> list[str]:  # perhaps only a leader that has ended knew of its own removal
            return [n for n in self._members() if n not in self.cluster.damaged]

        world.run_until(lambda: world.is_serving(*well()), LIVE_WITHIN_US)
        asked = world.submit(
            world.leader(), "put", {"ttl_ms": 10_000}, key=b"alive", value=b"alive"
        )
        assert world.wait_for_outcome(asked, LIVE_WITHIN_US).ok, world.describe()
        commit = world.nodes[world.leader()].raft.commit_index
        world.run_until(
            lambda: all(world.nodes[n].state.applied_index >= commit for n in well()),
            LIVE_WITHIN_US,
        )
        world.run(3 * SECOND)

    def _members(self) -> list[str]:
        churn = self._churn or Churn(self._world, Random(0), set())
        return churn.present() if churn.config().is_formed else list(self._world.names)

    # -- clients ---------------------------------------------------------------------------------
    def put(self, node: str, key: str, value: str, *words: str) -> None:
        """`put n1 a 1 and b 2 expected 7`: one message with two puts, the second conditional."""
        self._ask(node, "put", {"key": key.encode(), "value": value.encode()}, words)

    def get(self, node: str, key: str, *words: str) -> None:
        self._ask(node, "get", {"key": key.encode()}, words)

    def delete(self, node: str, key: str, *words: str) -> None:
        self._ask(node, "delete", {"key": key.encode()}, words)

    def compact(self, node: str, *words: str) -> None:
        self._ask(node, "compact", {}, words)

    def walk(self, node: str, pause: str) -> None:
        """Read a list of all keys, two per page, with a pause between the pages."""
        self._walk(node, microseconds(pause), b"", [])

    def _walk(self, node: str, pause_us: int, token: bytes, found: list[bytes]) -> None:
        request = self._world.submit(node, "list", {"ttl_ms": 500}, limit=2, token=token)

        def turned(told: list[Outcome]) -> None:
            (page,) = told
            if not page.ok:
                return
            items, _count, again = page.result
            keys = found + [item[0] for item in items]
            if again:
                self._world.after(pause_us, lambda: self._walk(node, pause_us, again, keys))
            else:
                self.cluster.walks.append((page.revision, keys))

        self._world.on_outcomes(request, 1, turned)

    def open(self, node: str, *words: str) -> None:
        """`open n1 as s1`: open a session. `session s1 3` then names it and a sequence."""
        self._ask(node, "open_session", {}, words)

    def _ask(self, node: str, op: str, fields: dict[str, Any], words: tuple[str, ...]) -> None:
        """`and KEY VALUE`, `as w1`, `ttl 500ms`, `session s1 3 [lowest 2]`, `expected 7`,
        `serializable`"""
        header = {"ttl_ms": DEFAULT_REQUEST_TTL_MS}
        ops = [fields]
        rest = list(words)
        name = f"request {len(self.cluster.asked) + 1}"
        while rest:
            match rest.pop(0):
                case "and":
                    key = rest.pop(0)
                    value = rest.pop(0)
                    ops.append({"key": key.encode(), "value": value.encode()})
                case "as":
                    name = rest.pop(0)
                case "ttl":
                    header["ttl_ms"] = microseconds(rest.pop(0)) // MS
                case "session":
                    header["session"] = self._session(rest.pop(0))
                    header["first"] = int(rest.pop(0))
                    header.setdefault("lowest", 1)
                case "lowest":
                    header["lowest"] = int(rest.pop(0))
                case "expected":
                    ops[-1]["expected"] = int(rest.pop(0))
                case "serializable":
                    fields["serializable"] = True
                case word:
                    raise ValueError(f"a request knows no {word!r}")
        if header.get("session", 1):
            message = tuple(operation(op, **each) for each in ops)
            number = self._world.send(node, *message, **header)
            place = header.get("session", 0), header.get("first", 0)
            self.cluster.asked[name] = Asked(number, self._world.now_us, message, *place)

    def _session(self, name: str) -> int:
        """Return the session's number, or 0 if it was never opened: then its requests are
        skipped."""
        opened = self.cluster.asked.get(name)
        reply = self._world.get_outcome(opened.number) if opened else None
        return int(reply.result[0]) if reply is not None and reply.ok else 0


def _watermark_index(disk: SimDisk) -> int:
    slots = [slot for slot in disk.slots if slot is not None]
    return max(slots)[1].index if slots else 0
