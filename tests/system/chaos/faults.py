"""Injects random faults into a chaos cluster, one at a time.

About half of the faults target the leader. Each fault waits until the workload makes
progress, because a fault in an idle cluster would prove little.
"""

import time
from collections.abc import Callable
from itertools import cycle
from random import Random

from tests.support.processes.disk import STORES
from tests.support.processes.network import reset_connections
from tests.support.workload.runner import Workload
from tests.system.chaos.cluster import ChaosHosts

FAULT_KINDS = ("kill", "pause", "partition", "reset", "disk", "corruption")
_MIXED_KINDS = ("kill", "pause", "partition", "reset", "disk")
_ROUNDS_BETWEEN_FAULTS = 60
_TYPICAL_RECOVERY_S = 1.0


class FaultInjector:
    """Injects faults for `seconds`. Each fault method returns a description of what it did.

    Attributes:
        timeline: A line for each completed fault.
    """

    def __init__(self, hosts: ChaosHosts, workload: Workload, rng: Random, seconds: float) -> None:
        self._hosts = hosts
        self._cluster = hosts.cluster
        self._workload = workload
        self._rng = rng
        # Count planned instead of elapsed time, so that a slow machine gets the same faults.
        self._remaining_s = seconds
        self._start_ns = time.perf_counter_ns()
        self._leader_before_fault = ""
        self.timeline: list[str] = []
        self._fault_methods: dict[str, Callable[[], str]] = {
            "kill": self._kill,
            "pause": self._pause,
            "partition": self._partition,
            "reset": self._reset_connections,
            "disk": self._fill_disks,
            "corruption": self._corrupt,
        }

    def run(self, kind: str) -> None:
        """Inject faults until the time is up, and at least one. "mix" has one of each kind."""
        kinds = self._rng.sample(_MIXED_KINDS, len(_MIXED_KINDS)) if kind == "mix" else [kind]
        upcoming_kinds = cycle(kinds)
        self._workload.wait_for_progress()
        while len(self.timeline) < len(kinds) or self._remaining_s > 0:
            fault_start_ns = time.perf_counter_ns()
            description = self._fault_methods[next(upcoming_kinds)]()
            self._recover()
            self._record_fault(fault_start_ns, description)
        self._restart_corrupted_nodes()
        self._recover()

    # -- time ------------------------------------------------------------------------------------
    def _sleep_randomly(self, min_s: float, max_s: float) -> float:
        """Sleep for a random duration, and return it in seconds.

        Unless `min_s` requires more, at most half of the remaining time is used, so that further
        faults can follow.
        """
        limit_s = max(min_s, min(max_s, self._remaining_s / 2))
        duration_s = self._rng.uniform(min_s, limit_s)
        time.sleep(duration_s)
        self._remaining_s -= duration_s
        return duration_s

    def _recover(self) -> None:
        """Restart the nodes that exited because of a full disk, and wait for the workload."""
        for name in self._hosts.check_exits():
            self._cluster.start(name)
        time.sleep(self._rng.uniform(0.2, 0.8))
        self._workload.wait_for_writes(_ROUNDS_BETWEEN_FAULTS)
        self._remaining_s -= _TYPICAL_RECOVERY_S

    def _record_fault(self, fault_start_ns: int, description: str) -> None:
        write_gap_s = self._workload.longest_write_gap_s(fault_start_ns)
        offset_s = (fault_start_ns - self._start_ns) / 1e9
        leader_note = f" (led by {self._leader_before_fault})" if self._leader_before_fault else ""
        self._leader_before_fault = ""
        self.timeline.append(
            f"{offset_s:6.1f} s{leader_note}: {description}; no write for {write_gap_s:.2f} s"
        )

    # -- victims ---------------------------------------------------------------------------------
    def _choose_victim(self) -> str:
        """Choose the leader with probability 1/2, and otherwise a follower."""
        leader = self._cluster.leader()
        self._leader_before_fault = leader
        if self._rng.random() < 0.5:
            return leader
        return self._rng.choice([n for n in self._cluster.processes if n != leader] or [leader])

    # -- kinds -----------------------------------------------------------------------------------
    def _kill(self) -> str:
        """Kill one, two or all nodes at once with SIGKILL."""
        rng = self._rng
        running_nodes = sorted(self._cluster.processes)
        victims = [self._choose_victim()]
        extra_count = rng.choice((0, 0, 0, 1, len(running_nodes)))
        victims += rng.sample(
            [n for n in running_nodes if n not in victims], min(extra_count, len(running_nodes) - 1)
        )
        for name in victims:
            self._hosts.kill(name)
        duration_s = self._sleep_randomly(0.0, 3.0)
        self._cluster.start(*victims)
        return f"{' '.join(victims)} killed, started after {duration_s:.1f} s"

    def _pause(self) -> str:
        """Freeze one or two nodes with SIGSTOP, and resume them with SIGCONT."""
        victims = [self._choose_victim()]
        if self._rng.random() < 0.2:
            victims.append(
                self._rng.choice([n for n in self._cluster.processes if n not in victims])
            )
        for name in victims:
            self._cluster.pause(name)
        duration_s = self._sleep_randomly(0.1, 10.0)
        for name in victims:
            self._cluster.resume(name)
        return f"{' '.join(victims)} paused for {duration_s:.1f} s"

    def _reset_connections(self) -> str:
        """Repeatedly reset all peer connections of a node, and sometimes its clients' too."""
        name = self._choose_victim()
        ports = [node.peer_port for node in self._cluster.nodes.values()]
        includes_clients = self._rng.random() < 0.5
        if includes_clients:
            ports.append(self._cluster.nodes[name].client_port)
        count = self._rng.randint(1, 5)
        for _ in range(count):
            reset_connections(ports, self._hosts.network.launcher(name))
            self._sleep_randomly(0.1, 0.8)
        return f"{'all' if includes_clients else 'peer'} connections of {name} reset {count} times"

    def _partition(self) -> str:
        partition_methods = (
            *[self._isolate] * 3,
            self._partition_one_way,
            self._partition_with_bridge,
            self._partition_into_ring,
        )
        partition = self._rng.choice(partition_methods)
        description = partition(self._choose_victim())
        duration_s = self._sleep_randomly(0.3, 6.0)
        self._hosts.network.heal()
        return f"{description} for {duration_s:.1f} s"

    def _list_peers(self, name: str) -> list[str]:
        return [other for other in self._cluster.names if other != name]

    def _isolate(self, name: str) -> str:
        """Cut a node off from the others. Clients may still reach it."""
        for other in self._list_peers(name):
            self._hosts.network.cut(name, other)
        if self._rng.random() < 0.3:
            self._hosts.network.drop_incoming(name, "clients")
            return f"{name} isolated from peers and clients"
        return f"{name} isolated from peers"

    def _partition_one_way(self, name: str) -> str:
        """Drop either the outgoing or the incoming peer traffic of a node."""
        drop_outgoing = self._rng.random() < 0.5
        for other in self._list_peers(name):
            if drop_outgoing:
                self._hosts.network.drop_incoming(other, sender=name)
            else:
                self._hosts.network.drop_incoming(name, sender=other)
        return f"{name} cannot {'send' if drop_outgoing else 'receive'}"

    def _partition_with_bridge(self, name: str) -> str:
        """Split the others into two halves that cannot reach each other.

        Only this node reaches both.
        """
        peers = self._list_peers(name)
        self._rng.shuffle(peers)
        half = len(peers) // 2
        for node_a in peers[:half]:
            for node_b in peers[half:]:
                self._hosts.network.cut(node_a, node_b)
        return f"{' '.join(peers[:half])} from {' '.join(peers[half:])}, {name} sees both,"

    def _partition_into_ring(self, _name: str) -> str:
        """Connect each of five nodes only to two neighbours, so each sees a different majority.

        With three nodes, each node instead drops the packets of one other node.
        """
        names = list(self._cluster.names)
        self._rng.shuffle(names)
        for i, name in enumerate(names):
            if len(names) > 3:
                for j in range(2, len(names) - 1):
                    self._hosts.network.drop_incoming(name, names[(i + j) % len(names)])
            else:
                self._hosts.network.drop_incoming(name, names[(i + 1) % 3])
        return f"a ring of {' '.join(names)}"

    def _fill_disks(self) -> str:
        """Fill one or two disks, either completely or enough to trigger a low-space threshold."""
        victims = [self._choose_victim()]
        if self._rng.random() < 0.3:
            victims.append(self._rng.choice(self._list_peers(victims[0])))
        disks = [self._hosts.disks[name] for name in victims]
        free_bytes = self._rng.choice((0, 4096, disks[0].size // 120, disks[0].size // 30))
        self._hosts.filled_disks.update(victims)
        for disk in disks:
            disk.fill(free_bytes)
        duration_s = self._sleep_randomly(0.5, 4.0)
        for disk in disks:
            disk.free()
        exited_nodes = self._hosts.check_exits()
        if exited_nodes:
            self._cluster.start(*exited_nodes)
        description = f", which stopped {' '.join(exited_nodes)}" if exited_nodes else ""
        return (
            f"disk of {' '.join(victims)} had {free_bytes} bytes free "
            f"for {duration_s:.1f} s{description}"
        )

    def _corrupt(self) -> str:
        """Corrupt a file of a node, or sometimes kill an intact node instead.

        At most two of the five nodes are corrupted per run, so that a majority stays intact.
        """
        cluster = self._cluster
        rng = self._rng
        candidates = [
            n
            for n in sorted(cluster.processes)
            if n in self._hosts.corrupted_files or len(self._hosts.corrupted_files) < 2
        ]
        name = rng.choice(candidates) if candidates else ""
        if not name or (self._hosts.corrupted_files and rng.random() < 0.5):
            return self._kill_intact_node()
        is_running = rng.random() < 0.5
        if not is_running:
            self._hosts.kill(name)
        # STORES names a node's data files. Repeated corruptions of a node hit the same file.
        store = self._hosts.corrupted_files.setdefault(name, rng.choice(STORES))
        corruption = self._hosts.disks[name].corrupt(store, rng)
        description = f"{name}, {'running' if is_running else 'killed'}: {corruption}"
        if not is_running:
            cluster.start(name)
        self._sleep_randomly(1.0, 4.0)
        return f"{description}; {self._check_corrupted_node(name, restart=is_running)}"

    def _check_corrupted_node(self, name: str, *, restart: bool) -> str:
        """Describe whether a corrupted node still runs, or why it exited.

        With `restart`, a node that still runs is first restarted with probability 1/2.
        """
        self._hosts.check_exits()
        if restart and name in self._cluster.processes and self._rng.random() < 0.5:
            self._hosts.kill(name)
            self._cluster.start(name)
            self._sleep_randomly(1.0, 3.0)
            self._hosts.check_exits()
        return self._hosts.failed_nodes.get(name, "still running")

    def _restart_corrupted_nodes(self) -> None:
        """Restart the corrupted nodes that still run, so that their startup checks run again."""
        names = [name for name in self._hosts.corrupted_files if name in self._cluster.processes]
        for name in names:
            self._hosts.kill(name)
        self._hosts.check_exits()
        if names:
            self._cluster.start(*names)

    def _kill_intact_node(self) -> str:
        name = self._rng.choice(
            [n for n in self._cluster.names if n not in self._hosts.corrupted_files]
        )
        self._hosts.kill(name)
        duration_s = self._sleep_randomly(0.0, 2.0)
        self._cluster.start(name)
        return f"{name} killed, started after {duration_s:.1f} s"
