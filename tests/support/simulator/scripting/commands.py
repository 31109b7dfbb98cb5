"""The commands of the script language. `> hold-writes n1` calls `Interpreter.hold_writes("n1")`.

A command that does not apply, such as pausing a stopped node, does nothing. This keeps a script
valid when arbitrary steps are removed from it to find a minimal failing case.

A session numbers a client's writes, so that the cluster can deduplicate retries. `world` is the
simulated cluster.
"""

from random import Random
from typing import Any

from msgspec import structs

from dkv._limits import DEFAULT_REQUEST_TTL_MS, MS, SECOND
from dkv._protocol.ops import operation
from dkv_actors.core.kv.steps import StepSizes
from dkv_actors.core.limits import StateLimits
from dkv_actors.core.messages.messages import MAX_APPEND_BYTES
from dkv_actors.core.raft.settings import RETENTION, LogRetention
from dkv_actors.core.timing import Timing
from tests.support.protocol.outcome import Outcome
from tests.support.simulator.forgery import send_forged_messages
from tests.support.simulator.randomized.churn import Churn
from tests.support.simulator.randomized.plan import Step
from tests.support.simulator.rollback import is_rollback_detectable
from tests.support.simulator.scripting.assertions import check_assertion, inspect_node, parse_rule
from tests.support.simulator.scripting.cluster import ClientRequest, ScriptCluster
from tests.support.simulator.scripting.language import parse_duration
from tests.support.simulator.scripting.predefined_logs import write_logs
from tests.support.simulator.scripting.seeds import parse_step
from tests.support.stores import FaultInjector, SimDisk

DEFAULT_TIMEOUT_US = 20 * SECOND
LIVENESS_TIMEOUT_US = 10 * SECOND


class Interpreter:
    """Executes commands on a simulated cluster. The first command must be `create` or `seed`."""

    def __init__(self) -> None:
        self.cluster: ScriptCluster = None
        self.seed_number = 0  # The seed of the randomized simulation to replay, if any.
        self.faults: list[Step] = []
        self._logs: dict[str, list[int]] = {}
        self._terms: dict[str, int] = {}
        self._churn: Churn | None = None
        self._disk_copies: dict[str, SimDisk] = {}

    def execute(self, command: str) -> None:
        verb, *args = command.split()
        method = getattr(self, verb.replace("-", "_"))
        if {"leader", "follower"} & set(args) and verb != "until":
            roles = self._roles()
            if not roles:
                return  # Skip the command, because no node has the role.
            args = [roles.get(arg, arg) for arg in args]
        method(*args)

    def _roles(self) -> dict[str, str]:
        """Resolve the placeholders `leader` and `follower` to node names."""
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
        """Schedule a fault of the randomized simulation: `at 1200ms crash [0,500]`."""
        self.faults.append(parse_step(when, fault, arguments))

    # -- setup -------------------------------------------------------------------------------------
    def create(self, size: str, _nodes: str, *settings: str) -> None:
        """Create the cluster: `create 3 nodes seed=7 session_ttl=2s log_entries=8`."""
        options = {name: value for name, _, value in (text.partition("=") for text in settings)}
        timing = Timing()
        limits = StateLimits()
        # With this option, a leader that has lost its quorum does not step down.
        if "no_step_down" in options:
            timing = timing._replace(step_down_us=3_600 * SECOND)
        if "session_ttl" in options:
            limits = limits._replace(session_ttl_ms=parse_duration(options["session_ttl"]) // MS)
        if "state_hash_entries" in options:
            limits = limits._replace(state_hash_entries=int(options["state_hash_entries"]))
        log_entries = int(options.get("log_entries", RETENTION.entries))
        retention = (
            LogRetention(log_entries // 2, log_entries, 1)
            if "log_entries" in options
            else RETENTION
        )
        # The size of a snapshot chunk, and the number of deletions per compaction step.
        size_options = ("chunk_bytes", "compaction_drops")
        sizes = StepSizes(**{name: int(options[name]) for name in size_options if name in options})
        names = tuple(f"n{i}" for i in range(1, int(size) + 1))
        self.cluster = ScriptCluster(
            names,
            int(options.get("seed", 1)),
            timing=timing,
            limits=limits,
            retention=retention,
            sizes=sizes,
            append_bytes=int(options.get("append_bytes", MAX_APPEND_BYTES)),
        )

    def log(self, name: str, *terms: str) -> None:
        """Predefine a node's log by the terms of its entries."""
        self._logs[name] = [int(t) for t in terms]

    def term(self, number: str, *names: str) -> None:
        """Set the current term of these nodes (default: all), for use with `log`."""
        for name in names or self._world.names:
            self._terms[name] = int(number)

    def loss(self, probability: str) -> None:
        self._world.loss = float(probability)

    def duplication(self, probability: str) -> None:
        self._world.duplication = float(probability)

    def delay(self, minimum: str, maximum: str) -> None:
        self._world.delay_us = (parse_duration(minimum), parse_duration(maximum))

    def sync(self, name: str, minimum: str, maximum: str) -> None:
        """Set the range of a node's log sync latency."""
        self._world.nodes[name].sync_us = (parse_duration(minimum), parse_duration(maximum))

    def clock(self, name: str, rate: str) -> None:
        self._world.set_clock_rate(name, float(rate))

    # -- time ------------------------------------------------------------------------------------
    def run(self, time: str) -> None:
        self._world.run(parse_duration(time))

    def until(self, *args: str) -> None:
        """Run until `serving n1 n2` or an assertion is true: `until n1: leader within 300ms`."""
        within_us = DEFAULT_TIMEOUT_US
        if "within" in args:
            within_us = parse_duration(args[-1])
            args = args[:-2]
        text = " ".join(args)
        if args[0] == "serving":
            is_reached = self.cluster.until(lambda: self._world.is_serving(*args[1:]), within_us)
        else:
            is_reached = self.cluster.until(
                lambda: check_assertion(self.cluster, text) is None, within_us
            )
        failure = check_assertion(self.cluster, text) if args[0] != "serving" else "does not serve"
        assert is_reached, (
            f"timed out after {within_us // MS} ms: {failure}; {self._world.describe()}"
        )

    def baseline(self) -> None:
        """Record the node properties with which `same` and `+1` in assertions compare."""
        self.cluster.baseline = {
            name: inspect_node(self.cluster, name) for name in self._world.names
        }

    # -- nodes -----------------------------------------------------------------------------------
    def start(self, *names: str) -> None:
        if self._logs:
            write_logs(self._world, self._logs, self._terms)
            self._logs = {}
        for name in names or self._world.names:
            node = self._world.nodes[name]
            # A node's `actors` are None while the node is down.
            if node.actors is None and (
                node.exit_error is None or name in self.cluster.faulty_disks
            ):
                self._world.start_node(name)

    def crash(self, *names: str) -> None:
        """Kill the nodes and cut their power."""
        for name in names or self._world.names:
            self._world.crash(name)
            self.cluster.discard_log_backlog(name)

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
            # A node that has just started has no Raft role yet.
            if node.actors is not None and hasattr(node.raft, "role") and not node.is_leader:
                node.raft.role.deadline = node.raft.now.us
            self.cluster.wake_consensus(name)

    def elect(self, name: str) -> None:
        """Let this node campaign until it leads. No other node may."""
        self.candidates(name)
        self.run("1ms")
        self.campaign(name)
        self.until(f"{name}:", "leader", "within", "3s")

    # -- the network -----------------------------------------------------------------------------
    def partition(self, *names: str) -> None:
        """Block all messages between these nodes and the others."""
        self._world.partition(*names)

    def block(self, sender: str, receiver: str) -> None:
        self._world.blocked.add((sender, receiver))

    def heal(self) -> None:
        self._world.heal()

    def hold(self, *args: str) -> None:
        """Hold messages back until `release`: `hold AppendEntries from n1 to n2,n3`."""
        self.cluster.rules.append(parse_rule(self.cluster, list(args)))

    def drop(self, *args: str) -> None:
        self.cluster.rules.append(parse_rule(self.cluster, list(args), holds=False))

    def clear_rules(self) -> None:
        """Remove all `hold` and `drop` rules. Messages that are already held stay held."""
        self.cluster.rules.clear()

    def release(self, *args: str) -> None:
        """Deliver held messages, even across a partition: `release from n1 reversed twice`."""
        selector = [w for w in args if w not in ("reversed", "twice")]
        frames = self.cluster.take_held(parse_rule(self.cluster, selector))
        if "reversed" in args:
            frames.reverse()
        self.cluster.deliver(frames * (2 if "twice" in args else 1))

    # -- disks -----------------------------------------------------------------------------------
    def hold_writes(self, *names: str) -> None:
        """Stall the log actors of these nodes, as during a long sync."""
        for name in names:
            self.cluster.stall_log(name)

    def finish_writes(self, name: str, count: str = "") -> None:
        """Complete `count` stalled writes, or end the stall."""
        self.cluster.resume_log(name, int(count) if count else None)

    def crash_at_step(self, name: str, steps: str, when: str) -> None:
        """Cut the node's power `before` or `after` the disk write that is `steps` from now."""
        injector: FaultInjector = self._world.nodes[name].disk.injector
        injector.crash_at = len(injector.steps) + int(steps)
        injector.crash_after = when == "after"

    def cancel_crashes(self) -> None:
        for node in self._world.nodes.values():
            node.disk.injector.crash_at = None

    def fail_disk(self, name: str, step: str) -> None:
        """Fail the named write step of the node's disk, as a full disk would."""
        self._world.nodes[name].disk.injector.fail_next = step
        self.cluster.faulty_disks.add(name)  # The node may exit and be restarted.

    def repair_disk(self, name: str) -> None:
        """Repair the node's disk."""
        self._world.nodes[name].disk.injector.fail_next = ""

    def wipe(self, name: str) -> None:
        """Empty the node's data directory, unless that could lose data."""
        if self._try_mark_faulty(name):
            self.crash(name)
            self._world.wipe(name)

    def truncate_log(self, name: str) -> None:
        """Truncate the log just below the position that the node's watermark file records."""
        disk = self._world.nodes[name].disk
        if self._try_mark_faulty(name):
            self.crash(name)
            watermark_index = _watermark_index(disk)
            if watermark_index in disk.entries:
                for index in [i for i in disk.entries if i >= watermark_index]:
                    del disk.entries[index]
                self.cluster.must_exit.add(name)

    def corrupt_entry(self, name: str, position: str) -> None:
        """Flip a bit in the `last` log entry, or in the entry at the `watermark` position."""
        disk = self._world.nodes[name].disk
        if self._try_mark_faulty(name):
            self.crash(name)
            index = max(disk.entries, default=0) if position == "last" else _watermark_index(disk)
            entry = disk.entries.get(index)
            if entry is not None and index > 1:
                flipped = bytes([*entry.payload[:-1], *(b ^ 1 for b in entry.payload[-1:])])
                disk.entries[index] = structs.replace(
                    entry, payload=flipped, timestamp_ms=entry.timestamp_ms ^ 1
                )
                self.cluster.must_exit.add(name)

    def copy_disk(self, name: str) -> None:
        """Copy the node's whole directory, as a power cut would leave it."""
        self._disk_copies[name] = self._world.nodes[name].disk.copy()

    def roll_back(self, name: str) -> None:
        """Restore the copy from `copy-disk`, if the other members are sure to detect that."""
        image = self._disk_copies.pop(name, None)
        world = self._world
        if image is None or not is_rollback_detectable(world, name, image):
            return
        if self._try_mark_faulty(name):
            self.crash(name)
            world.nodes[name].disk.roll_back(image)
            self.cluster.must_exit.add(name)

    def _try_mark_faulty(self, name: str) -> bool:
        """Mark a disk as faulty, unless it already is or healthy disks would lose the majority."""
        faulty = self.cluster.faulty_disks | {name}
        if name in self.cluster.faulty_disks or 2 * len(faulty) >= len(self._world.names):
            return False
        self.cluster.faulty_disks.add(name)
        # Nodes in `tampered_nodes` are exempt from the simulator's checks of disk and state.
        self._world.invariants.tampered_nodes.add(name)
        return True

    # -- the membership --------------------------------------------------------------------------
    def forge_messages(self) -> None:
        """Send forged messages with the keys of all removed members."""
        send_forged_messages(self._world, self._world.rng)

    def start_new(self, *names: str) -> None:
        """Start nodes with empty disks. They know the members, but are not members."""
        for name in names:
            self._world.create_joining_node(name)
            self._world.start_node(name)

    def admin(self, node: str, op: str, name: str = "", *args: str) -> None:
        """Send add, join, promote, remove or transfer: `admin n1 promote n5 force as p1`."""
        if self._world.nodes[node].actors is None:
            return
        fields: dict[str, Any] = {"name": name}
        if op == "join":
            disk = self._world.nodes[name].actors.disk_id
            address = {"peer_address": f"{name}:2380", "client_address": f"{name}:3000"}
            fields = {"name": name, "disk_id": disk, **address}
        fields |= {arg: True for arg in args if arg in ("force", "learner")}
        operation_name = {"transfer": "leader_transfer", "join": "join"}.get(op, f"member_{op}")
        request_id = self._world.submit_admin(node, operation_name, **fields)
        if "as" in args:
            self.cluster.admin_requests[args[-1]] = request_id

    def change(self, kind: str, target: str) -> None:
        """Let `Churn`, the simulated operator, change the membership: `change grow 3`."""
        if self._churn is None:
            world = self._world
            self._churn = Churn(world, Random(f"churn {world.seed}"), self.cluster.faulty_disks)
        self._churn.start_change(kind, int(target))

    # -- recovery ----------------------------------------------------------------------------------
    def stop_faults(self) -> None:
        """End all faults, and start the nodes that are down."""
        world = self._world
        self.heal()
        self.clear_rules()
        self.cancel_crashes()
        self.candidates("all")
        self.cluster.deliver(self.cluster.take_held(parse_rule(self.cluster, [])))
        world.loss = 0.0
        world.duplication = 0.0
        world.delay_us = (30, 300)
        for name, node in world.nodes.items():
            node.sync_us = (200, 3_000)
            world.set_clock_rate(name, 1.0)
            node.disk.injector.fail_next = ""
            self.cluster.resume_log(name, None)
        self.resume()
        self.start()
        if self._churn is not None:
            self._churn.is_stopped = True

    def check_recovery(self) -> None:
        """Check that within ten seconds the cluster serves and replicates a write."""
        world = self._world
        if self._members() != list(world.names):
            # Let removed nodes learn of their removal, and pending joins finish or give up.
            world.run(2 * SECOND)

        # Recompute the members each time: an exited leader may have been the only node that knew of
        # its own removal.
        def healthy_members() -> list[str]:
            return [n for n in self._members() if n not in self.cluster.faulty_disks]

        world.run_until(lambda: world.is_serving(*healthy_members()), LIVENESS_TIMEOUT_US)
        request_id = world.submit(
            world.leader(), "put", {"ttl_ms": 10_000}, key=b"alive", value=b"alive"
        )
        assert world.wait_for_outcome(request_id, LIVENESS_TIMEOUT_US).ok, world.describe()
        commit = world.nodes[world.leader()].raft.commit_index
        world.run_until(
            lambda: all(world.nodes[n].state.applied_index >= commit for n in healthy_members()),
            LIVENESS_TIMEOUT_US,
        )
        world.run(3 * SECOND)
        # An entry that expires a session may be on its way just now.
        world.run_until(
            lambda: len({world.nodes[n].state.applied_index for n in healthy_members()}) <= 1,
            LIVENESS_TIMEOUT_US,
        )

    def _members(self) -> list[str]:
        churn = self._churn or Churn(self._world, Random(0), set())
        return (
            churn.current_members()
            if churn.config().has_initial_config
            else list(self._world.names)
        )

    # -- clients ---------------------------------------------------------------------------------
    def put(self, node: str, key: str, value: str, *args: str) -> None:
        """Send one request with one or more puts: `put n1 a 1 and b 2 expected 7`."""
        self._send_request(node, "put", {"key": key.encode(), "value": value.encode()}, args)

    def get(self, node: str, key: str, *args: str) -> None:
        self._send_request(node, "get", {"key": key.encode()}, args)

    def delete(self, node: str, key: str, *args: str) -> None:
        self._send_request(node, "delete", {"key": key.encode()}, args)

    def compact(self, node: str, *args: str) -> None:
        self._send_request(node, "compact", {}, args)

    def list_pages(self, node: str, pause: str) -> None:
        """List all keys, two per page, with a pause between the pages."""
        self._list_page(node, parse_duration(pause), b"", [])

    def _list_page(self, node: str, pause_us: int, token: bytes, earlier_keys: list[bytes]) -> None:
        request = self._world.submit(node, "list", {"ttl_ms": 500}, limit=2, token=token)

        def on_page(outcomes: list[Outcome]) -> None:
            (page,) = outcomes
            if not page.ok:
                return
            items, _count, next_token = page.result
            keys = earlier_keys + [key for key, *_fields in items]
            if next_token:
                self._world.after(
                    pause_us, lambda: self._list_page(node, pause_us, next_token, keys)
                )
            else:
                self.cluster.listings.append((page.revision, keys))

        self._world.on_outcomes(request, 1, on_page)

    def open(self, node: str, *args: str) -> None:
        """Open a session: `open n1 as s1`. Then `session s1 3` uses its sequence number 3."""
        self._send_request(node, "open_session", {}, args)

    def _send_request(
        self, node: str, op: str, fields: dict[str, Any], args: tuple[str, ...]
    ) -> None:
        """Parse a client request's options and send it.

        The options are `and KEY VALUE`, `as LABEL`, `ttl 500ms`, `session s1 3 [lowest 2]`,
        `expected 7` and `serializable`. In `session`, 3 is the first write's sequence number, and 2
        is the lowest number that the client may still retry.
        """
        header = {"ttl_ms": DEFAULT_REQUEST_TTL_MS}
        ops = [fields]
        rest = list(args)
        name = f"request {len(self.cluster.requests) + 1}"
        while rest:
            match rest.pop(0):
                case "and":
                    key = rest.pop(0)
                    value = rest.pop(0)
                    ops.append({"key": key.encode(), "value": value.encode()})
                case "as":
                    name = rest.pop(0)
                case "ttl":
                    header["ttl_ms"] = parse_duration(rest.pop(0)) // MS
                case "session":
                    header["session"] = self._session(rest.pop(0))
                    header["first_sequence"] = int(rest.pop(0))
                    header.setdefault("lowest_sequence", 1)
                case "lowest":
                    header["lowest_sequence"] = int(rest.pop(0))
                case "expected":
                    ops[-1]["expected"] = int(rest.pop(0))
                case "serializable":
                    fields["serializable"] = True
                case arg:
                    raise ValueError(f"unknown request option {arg!r}")
        # Skip the request if its session was never opened.
        if header.get("session", 1):
            message = tuple(operation(op, **op_fields) for op_fields in ops)
            request_id = self._world.send(node, *message, **header)
            self.cluster.requests[name] = ClientRequest(
                request_id,
                self._world.now_us,
                message,
                header.get("session", 0),
                header.get("first_sequence", 0),
            )

    def _session(self, name: str) -> int:
        """Return the id of the session with this label, or 0 if it was never opened."""
        request = self.cluster.requests.get(name)
        reply = self._world.get_outcome(request.id) if request else None
        return int(reply.result[0]) if reply is not None and reply.ok else 0


def _watermark_index(disk: SimDisk) -> int:
    watermarks = disk.watermarks()
    return watermarks[-1].index if watermarks else 0
