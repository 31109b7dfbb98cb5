"""The faults of the randomized simulation. The module `plan` decides when they occur.

Each fault is a method of `Faults` that also schedules its own recovery, and returns whether it had
any effect. `target` is a node's index, or LEADER. At most a minority of the disks is lost at a
time.

The watermark records the log's position and the indexes that other members have acknowledged, so
that lost or rolled-back data can be detected.

`world` is the simulated cluster.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from random import Random

from dkv._limits import MS
from tests.support.simulator.forgery import send_forged_messages
from tests.support.simulator.intruder import INTRUDERS, send_unauthorized_requests
from tests.support.simulator.network import Link
from tests.support.simulator.randomized.churn import Churn
from tests.support.simulator.rollback import is_rollback_detectable
from tests.support.simulator.world import World
from tests.support.stores import SimDisk
from tests.support.stores.corruption import CORRUPTIONS

LEADER = -1
HEALTHY_NETWORK = {"loss": 0.0, "duplication": 0.0, "delay_us": (30, 300)}
HEALTHY_SYNC_US = (200, 3_000)


class Faults:
    def __init__(self, world: World, rng: Random) -> None:
        self.world = world
        self.rng = rng
        self.counts: Counter[str] = Counter()
        self.lost_disks: set[str] = set()  # Nodes whose disks have lost durable data.
        self.rolled_back: dict[str, SimDisk] = {}  # Disks that were rolled back as a whole.
        self.write_failures: set[str] = set()  # Nodes whose disks failed a write but are intact.
        # `Churn` performs the membership changes.
        self.churn = Churn(world, Random(f"churn {world.seed}"), self.lost_disks)
        self._partitions: dict[int, set[Link]] = {}
        self._last_partition_id = 0
        # Cancels scheduled recoveries, because the runner now heals the cluster itself.
        self.is_stopped = False

    @property
    def tolerable_disk_losses(self) -> int:
        return self.churn.tolerable_disk_losses()

    def inject(self, name: str, arguments: Iterable[object]) -> None:
        if getattr(self, name)(*arguments):
            self.counts[name] += 1

    def _resolve(self, target: int) -> str:
        if target == LEADER:
            return self.world.leader() or self.world.names[0]
        return self.world.names[target]

    def _schedule(self, ms: int, callback: Callable[[], object]) -> None:
        self.world.after(ms * MS, lambda: None if self.is_stopped else callback())

    def start(self, name: str) -> None:
        # A node's `actors` are None while the node is down.
        if self.world.nodes[name].actors is None:
            self.world.start(name)

    # -- processes -------------------------------------------------------------------------------
    def crash(self, target: int, down_ms: int) -> bool:
        name = self._resolve(target)
        running = self.world.nodes[name].actors is not None
        self.world.crash(name)
        self._schedule(down_ms, lambda: self.start(name))
        return running

    def kill(self, target: int, down_ms: int) -> bool:
        """Kill a process. Unlike a crash of its host, this closes its connections."""
        name = self._resolve(target)
        was_running = self.world.is_running(name)
        self.world.kill(name)
        self._schedule(down_ms, lambda: self.start(name))
        return was_running

    def power_cut(self, down_ms: int) -> bool:
        for index, name in enumerate(self.world.names):
            self.world.crash(name)
            self._schedule(down_ms * (index + 1), partial(self.start, name))
        return True

    def crash_during_write(self, target: int, steps: int, after: bool, down_ms: int) -> bool:
        """Cut the power before or after the disk write that is `steps` writes from now."""
        name = self._resolve(target)
        injector = self.world.nodes[name].disk.injector
        injector.crash_at = len(injector.steps) + steps
        injector.crash_after = after
        self._schedule(down_ms, lambda: self.start(name))
        return True

    def pause(self, target: int, ms: int) -> bool:
        name = self._resolve(target)
        node = self.world.nodes[name]
        # A node's `incarnation` changes at every start and crash.
        incarnation = node.incarnation

        def resume() -> None:
            if node.incarnation == incarnation:
                self.world.resume(name)

        self.world.pause(name)
        self._schedule(ms, resume)
        return node.paused

    def clock_rate(self, target: int, rate: float, ms: int) -> bool:
        name = self._resolve(target)
        self.world.set_clock_rate(name, rate)
        self._schedule(ms, lambda: self.world.set_clock_rate(name, 1.0))
        return True

    def wall_jump(self, target: int, ms: int) -> bool:
        self.world.nodes[self._resolve(target)].wall_offset_ms += ms
        return True

    # -- the network -----------------------------------------------------------------------------
    def _block_links(self, links: set[Link], ms: int) -> None:
        self._last_partition_id += 1
        partition_id = self._last_partition_id
        self._partitions[partition_id] = links
        self._apply_partitions()
        self._schedule(ms, lambda: self._unblock_links(partition_id))

    def _unblock_links(self, partition_id: int) -> None:
        self._partitions.pop(partition_id, None)
        self._apply_partitions()

    def _apply_partitions(self) -> None:
        self.world.blocked = set().union(*self._partitions.values())
        # Deliver the frames that were waiting for a link that is now open.
        self.world.flush()

    def _crossing_links(self, side: set[str]) -> set[Link]:
        names = self.world.names
        return {
            (sender, receiver)
            for sender in names
            for receiver in names
            if (sender in side) != (receiver in side)
        }

    def partition(self, targets: tuple[int, ...], direction: int, ms: int) -> bool:
        """Isolate nodes. `direction` is 0 for both ways, 1 for outgoing or 2 for incoming."""
        side = {self._resolve(target) for target in targets}
        links = self._crossing_links(side)
        if direction:
            links = {
                (sender, receiver)
                for sender, receiver in links
                if (sender in side) == (direction == 1)
            }
        self._block_links(links, ms)
        return bool(links)

    def reset_connections(self, target: int, share: float, times: int, interval_ms: int) -> bool:
        """Repeatedly reset each connection from or to a node, with the probability `share`."""
        links = sorted(self._crossing_links({self._resolve(target)}))

        def reset() -> None:
            self.world.reset_connections(link for link in links if self.rng.random() < share)

        for number in range(times):
            self._schedule(number * interval_ms, reset)
        return bool(links)

    def reelect_leader(self, ms: int) -> bool:
        """Isolate the leader so that it loses its last entries, then make it leader again."""
        name = self._resolve(LEADER)
        self._schedule(
            ms + 300, lambda: self.world.submit_admin(name, "leader_transfer", name=name)
        )
        return self.partition((LEADER,), 0, ms)

    def rolling_partition(self, targets: tuple[int, ...], spread_ms: int) -> bool:
        """Isolate nodes one by one, and reconnect them in a different order."""
        for name in sorted({self._resolve(target) for target in targets}):
            start_ms = self.rng.randint(0, spread_ms)
            end_ms = self.rng.randint(spread_ms, 2 * spread_ms)
            links = self._crossing_links({name})
            self._schedule(start_ms, partial(self._block_links, links, end_ms - start_ms))
        return len(self.world.names) > 1

    def degrade_network(
        self, loss: float, duplication: float, delay_us: tuple[int, int], ms: int
    ) -> bool:
        """Lose, duplicate, delay and reorder frames everywhere."""
        world = self.world
        world.loss = loss
        world.duplication = duplication
        world.delay_us = delay_us
        self._schedule(ms, self.restore_network)
        return len(world.names) > 1

    def restore_network(self) -> None:
        for name, value in HEALTHY_NETWORK.items():
            setattr(self.world, name, value)

    # -- recoverable disk faults -------------------------------------------------------------------
    def slow_disk(self, target: int, sync_us: tuple[int, int], ms: int) -> bool:
        node = self.world.nodes[self._resolve(target)]
        node.sync_us = sync_us
        self._schedule(ms, lambda: setattr(node, "sync_us", HEALTHY_SYNC_US))
        return True

    def stalled_sync(self, target: int, ms: int, inline: bool) -> bool:
        """Stall the next log sync.

        With `inline`, a sync that is expected to be fast runs on the node's main thread, as in a
        real node. The stall then blocks the whole node, and not just its log.
        """
        node = self.world.nodes[self._resolve(target)]
        node.stall_us = ms * MS
        node.syncs_inline = inline
        return True

    def failing_sync(self, target: int, part: str, done: bool, down_ms: int) -> bool:
        """Fail a sync. The node exits, because it cannot know what has reached the disk.

        `part` names the file. With `done`, the data is written despite the error.
        """
        name = self._resolve(target)
        if self.world.nodes[name].actors is None:
            return False
        self.write_failures.add(name)
        self.world.nodes[name].disk.fail_sync(part, done=done)
        self._schedule(down_ms, lambda: self.start(name))
        return True

    def full_disk(self, target: int, ms: int) -> bool:
        """Fail every write for a while, then restart the node."""
        name = self._resolve(target)
        disk = self.world.nodes[name].disk
        self.write_failures.add(name)
        disk.full = True

        def free_space() -> None:
            disk.full = False
            self.start(name)

        self._schedule(ms, free_space)
        return True

    def low_space(self, targets: tuple[int, ...], level: int, ms: int) -> bool:
        """Report disk pressure, which makes the nodes reject writes that need space.

        `level` is the severity, as a `DiskPressure` value.
        """
        for name in sorted({self._resolve(target) for target in targets}):
            disk = self.world.nodes[name].disk
            disk.pressure = level
            self._schedule(ms, partial(setattr, disk, "pressure", 0))
        return True

    def roll_back_file(self, target: int, part: str, after_ms: int) -> bool:
        """Copy one file of the data directory now, and restore that copy later.

        A node catches up from an older state.db, and an older watermark only weakens rollback
        detection. An older log is data loss, which the watermark must reveal.
        """
        name = self._resolve(target)
        disk = self.world.nodes[name].disk
        if name in self.lost_disks or (part == "log" and not self.tolerable_disk_losses):
            return False
        if part == "watermark" and self.rolled_back:
            return False  # This watermark may be needed to detect the rollback of another disk.
        image = disk.copy()
        self._schedule(after_ms, lambda: self._restore_file(name, disk, image, part))
        return True

    def _restore_file(self, name: str, disk: SimDisk, image: SimDisk, part: str) -> None:
        if name in self.lost_disks or self.world.nodes[name].disk is not disk:
            return
        if not (
            image.hard_state
            and disk.hard_state
            and image.hard_state.disk_id == disk.hard_state.disk_id
        ):
            return  # The member has been replaced in the meantime.
        self.world.crash(name)
        if part == "log":
            watermark_index = max((watermark.index for watermark in disk.watermarks()), default=0)
            if not self.tolerable_disk_losses or watermark_index <= max(image.entries, default=0):
                # Skip the fault. The watermark is written lazily, so it may not reveal the loss.
                self.start(name)
                return
            self.mark_lost(name)
        # `base` is the last entry that was trimmed from the start of the log.
        elif part == "state" and _get_applied_index(image) < (
            disk.hard_state.base.index if disk.hard_state else 0
        ):
            if not self.tolerable_disk_losses:
                self.start(name)
                return
            # The log no longer has the entries that this state needs to catch up.
            self.mark_lost(name)
        disk.roll_back(image, (part,))
        # The older file makes indexes go back, which the monotonicity checks must allow.
        self.world.invariants.forget(name)
        self.start(name)

    def roll_back(self, target: int, after_ms: int) -> bool:
        """Roll back the whole data directory, so that its files stay consistent.

        Only other members can detect this, so the fault is skipped unless they are sure to.
        """
        name = self._resolve(target)
        disk = self.world.nodes[name].disk
        image = disk.copy()

        def restore() -> None:
            world = self.world
            must_skip = name in self.lost_disks or not self.tolerable_disk_losses
            if must_skip or world.nodes[name].disk is not disk:
                return
            if is_rollback_detectable(world, name, image):
                world.crash(name)
                self.mark_lost(name)
                self.rolled_back[name] = disk
                self.counts["roll_back"] += 1
                disk.roll_back(image)
                self.start(name)

        self._schedule(after_ms, restore)
        return False  # `restore` counts the fault if it happens.

    # -- attacks -----------------------------------------------------------------------------------
    def attack(self) -> bool:
        """Forge peer messages with stolen keys, and attempt unauthorized client writes."""
        for certificate in INTRUDERS:
            send_unauthorized_requests(
                self.world, self.rng.choice(self.world.names), certificate, self.rng, 20
            )
        return send_forged_messages(self.world, self.rng)

    # -- unrecoverable disk faults -----------------------------------------------------------------
    def mark_lost(self, name: str) -> None:
        self.lost_disks.add(name)
        # Nodes in `tampered_nodes` are exempt from the simulator's checks of disk and state.
        self.world.invariants.tampered_nodes.add(name)

    def corrupt(self, target: int, kind: str, while_down: bool) -> bool:
        """Flip bits, while the node runs or is down."""
        name = self._resolve(target)
        if name in self.lost_disks or not self.tolerable_disk_losses:
            return False
        if while_down:
            self.world.crash(name)
        if not self.world.nodes[name].disk.corrupt(kind, self.rng):
            self.start(name)
            return False
        self.mark_lost(name)
        self.start(name)
        return True

    def wipe(self, target: int) -> bool:
        name = self._resolve(target)
        if name in self.lost_disks or not self.tolerable_disk_losses:
            return False
        self.world.crash(name)
        self.mark_lost(name)
        self.world.nodes[name].disk.wipe()
        self.start(name)
        return True

    # -- the membership --------------------------------------------------------------------------
    def change_members(self, kind: str, target: int) -> bool:
        """Start a membership change, which is counted by `Churn` rather than as a fault."""
        self.churn.start_change(kind, target)
        return False

    # -- recovery ----------------------------------------------------------------------------------
    def stop(self) -> None:
        """End all faults. Nodes that are down stay down."""
        self.is_stopped = True
        self.churn.is_stopped = True
        self._partitions.clear()
        self.restore_network()
        for name, node in self.world.nodes.items():
            node.sync_us = HEALTHY_SYNC_US
            node.stall_us = 0
            node.disk.pressure = 0
            node.disk.full = False
            node.disk.injector.crash_at = None
            node.disk.injector.fail_next = ""
            self.world.set_clock_rate(name, 1.0)


def _get_applied_index(disk: SimDisk) -> int:
    return disk.meta.applied_index if disk.meta else 0


CORRUPTION_KINDS = tuple(CORRUPTIONS)
