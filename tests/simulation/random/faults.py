"""The faults of the random simulation, one method each, and how each ends.

Never more than a minority of the disks is lost at a time. A method returns whether it did
anything. `who` is the number of a member, or LEADER. `tests.simulation.random.plan` decides when
faults occur.
"""

from collections import Counter
from collections.abc import Iterable
from random import Random

from dkv.limits import MS
from tests.simulation.random.churn import Churn
from tests.support.simulator.forgery import send_forged_messages
from tests.support.simulator.intruder import INTRUDERS, send_unauthorized_requests
from tests.support.simulator.network import Link
from tests.support.simulator.rollback import is_rollback_detectable
from tests.support.simulator.world import World
from tests.support.stores import SimDisk
from tests.support.stores.corruption import CORRUPTIONS

LEADER = -1
CALM = {"loss": 0.0, "duplication": 0.0, "delay_us": (30, 300)}
CALM_SYNC_US = (200, 3_000)


class Faults:
    def __init__(self, world: World, dice: Random) -> None:
        self.world = world
        self.dice = dice
        self.counted: Counter[str] = Counter()
        self.lost: set[str] = set()  # nodes whose disks must not be used any more
        self.rolled_back: dict[str, SimDisk] = {}  # those put back as a whole
        self.failed: set[str] = set()  # disks that refused a write, but are intact
        self.churn = Churn(world, Random(f"churn {world.seed}"), self.lost)
        self._cuts: dict[int, set[Link]] = {}
        self._number = 0
        self.over = False  # faults no longer end by themselves, because the run heals everything

    @property
    def may_lose(self) -> int:
        return self.churn.may_lose()

    def do(self, name: str, arguments: Iterable[object]) -> None:
        if getattr(self, name)(*arguments):
            self.counted[name] += 1

    def _name(self, who: int) -> str:
        if who == LEADER:
            return self.world.leader() or self.world.names[0]
        return self.world.names[who]

    def _later(self, ms: int, do: object) -> None:
        self.world.after(ms * MS, lambda: None if self.over else do())  # type: ignore[operator]

    def start(self, name: str) -> None:
        if self.world.nodes[name].actors is None:
            self.world.start(name)

    # -- processes -------------------------------------------------------------------------------
    def crash(self, who: int, down_ms: int) -> bool:
        name = self._name(who)
        running = self.world.nodes[name].actors is not None
        self.world.crash(name)
        self._later(down_ms, lambda: self.start(name))
        return running

    def power_cut(self, down_ms: int) -> bool:
        for place, name in enumerate(self.world.names):
            self.world.crash(name)
            self._later(down_ms * (place + 1), lambda name=name: self.start(name))  # type: ignore[misc]
        return True

    def crash_inside(self, who: int, steps: int, after: bool, down_ms: int) -> bool:
        """Cut the power in the middle of a turn, `steps` disk steps from now."""
        name = self._name(who)
        fuse = self.world.nodes[name].disk.injector
        fuse.crash_at = len(fuse.steps) + steps
        fuse.crash_after = after
        self._later(down_ms, lambda: self.start(name))
        return True

    def pause(self, who: int, ms: int) -> bool:
        name = self._name(who)
        node = self.world.nodes[name]
        life = node.incarnation
        self.world.pause(name)
        self._later(ms, lambda: node.incarnation == life and self.world.resume(name))
        return node.paused

    def clock_rate(self, who: int, rate: float, ms: int) -> bool:
        name = self._name(who)
        self.world.set_clock_rate(name, rate)
        self._later(ms, lambda: self.world.set_clock_rate(name, 1.0))
        return True

    def wall_jump(self, who: int, ms: int) -> bool:
        self.world.nodes[self._name(who)].wall_offset_ms += ms
        return True

    # -- the network -----------------------------------------------------------------------------
    def _cut(self, links: set[Link], ms: int) -> None:
        self._number += 1
        number = self._number
        self._cuts[number] = links
        self._renew()
        self._later(ms, lambda: self._mend(number))

    def _mend(self, number: int) -> None:
        self._cuts.pop(number, None)
        self._renew()

    def _renew(self) -> None:
        self.world.blocked = set().union(*self._cuts.values())
        self.world.flush()

    def _between(self, side: set[str]) -> set[Link]:
        names = self.world.names
        return {(a, b) for a in names for b in names if (a in side) != (b in side)}

    def partition(self, whos: tuple[int, ...], direction: int, ms: int) -> bool:
        """Cut these nodes off. `direction`: 0 both, 1 only what they send, 2 only what they
        receive."""
        side = {self._name(who) for who in whos}
        links = self._between(side)
        if direction:
            links = {(a, b) for a, b in links if (a in side) == (direction == 1)}
        self._cut(links, ms)
        return bool(links)

    def comeback(self, ms: int) -> bool:
        """Cut the leader off, so that it loses its last entries, and then let it lead again."""
        name = self._name(LEADER)
        self._later(ms + 300, lambda: self.world.submit_admin(name, "leader_transfer", name=name))
        return self.partition((LEADER,), 0, ms)

    def swizzle(self, whos: tuple[int, ...], spread_ms: int) -> bool:
        """Cut nodes off one by one, and reconnect them in another order."""
        for name in sorted({self._name(who) for who in whos}):
            begin = self.dice.randint(0, spread_ms)
            end = self.dice.randint(spread_ms, 2 * spread_ms)
            links = self._between({name})
            self._later(begin, lambda links=links, ms=end - begin: self._cut(links, ms))  # type: ignore[misc]
        return len(self.world.names) > 1

    def weather(self, loss: float, duplication: float, delay_us: tuple[int, int], ms: int) -> bool:
        """Lose, duplicate, delay and reorder frames everywhere."""
        world = self.world
        world.loss = loss
        world.duplication = duplication
        world.delay_us = delay_us
        self._later(ms, self.calm)
        return len(world.names) > 1

    def calm(self) -> None:
        for name, value in CALM.items():
            setattr(self.world, name, value)

    # -- faults that a disk survives -------------------------------------------------------------
    def slow_disk(self, who: int, sync_us: tuple[int, int], ms: int) -> bool:
        node = self.world.nodes[self._name(who)]
        node.sync_us = sync_us
        self._later(ms, lambda: setattr(node, "sync_us", CALM_SYNC_US))
        return True

    def stalled_sync(self, who: int, ms: int, inline: bool) -> bool:
        """Let the log's next sync take so long. With `inline` the node stands still meanwhile, if
        the log expects that sync to be quick."""
        node = self.world.nodes[self._name(who)]
        node.stall_us = ms * MS
        node.syncs_inline = inline
        return True

    def failing_sync(self, who: int, part: str, done: bool, down_ms: int) -> bool:
        """Let a sync fail. The node ends, because nobody knows what has reached the disk."""
        name = self._name(who)
        if self.world.nodes[name].actors is None:
            return False
        self.failed.add(name)
        self.world.nodes[name].disk.fail_sync(part, done=done)
        self._later(down_ms, lambda: self.start(name))
        return True

    def full_disk(self, who: int, ms: int) -> bool:
        """Let every write fail. Later there is space again, and the node is started."""
        name = self._name(who)
        disk = self.world.nodes[name].disk
        self.failed.add(name)
        disk.full = True

        def freed() -> None:
            disk.full = False
            self.start(name)

        self._later(ms, freed)
        return True

    def low_space(self, whos: tuple[int, ...], level: int, ms: int) -> bool:
        """Report that disk space is low. The nodes refuse whatever needs more of it."""
        for name in sorted({self._name(who) for who in whos}):
            disk = self.world.nodes[name].disk
            disk.pressure = level
            self._later(ms, lambda disk=disk: setattr(disk, "pressure", 0))  # type: ignore[misc]
        return True

    def older_files(self, who: int, part: str, ago_ms: int) -> bool:
        """Put one file of the directory back to an earlier moment. A node catches up from an older
        state.db, and an older watermark guarantees less. The watermark reveals an older log."""
        name = self._name(who)
        disk = self.world.nodes[name].disk
        if name in self.lost or (part == "log" and not self.may_lose):
            return False
        if part == "watermark" and self.rolled_back:
            return False  # it may have remembered what another disk has forgotten
        image = disk.copy()
        self._later(ago_ms, lambda: self._put_back(name, disk, image, part))
        return True

    def _put_back(self, name: str, disk: SimDisk, image: SimDisk, part: str) -> None:
        if name in self.lost or self.world.nodes[name].disk is not disk:
            return
        if not (
            image.hard_state
            and disk.hard_state
            and image.hard_state.disk_id == disk.hard_state.disk_id
        ):
            return  # the member was replaced meanwhile
        self.world.crash(name)
        if part == "log":
            seen = max((slot[1].index for slot in disk.slots if slot), default=0)
            if not self.may_lose or seen <= max(image.entries, default=0):
                self.start(
                    name
                )  # the watermark is written lazily and would not tell: ExitCode.whole
                return
            self.lose(name)
        elif part == "state" and _applied(image) < (
            disk.hard_state.base.index if disk.hard_state else 0
        ):
            if not self.may_lose:
                self.start(name)
                return
            self.lose(name)  # the log no longer has the entries that would update this state
        disk.roll_back(image, (part,))
        self.world.invariants.forget(name)
        self.start(name)

    def roll_back(self, who: int, ago_ms: int) -> bool:
        """Put the whole directory back to an earlier moment, so that its files fit each other. This
        is done only if other members can know what it has lost."""
        name = self._name(who)
        disk = self.world.nodes[name].disk
        image = disk.copy()

        def put_back() -> None:
            world = self.world
            lost = name in self.lost or not self.may_lose
            if lost or world.nodes[name].disk is not disk:
                return
            if is_rollback_detectable(world, name, image):
                world.crash(name)
                self.lose(name)
                self.rolled_back[name] = disk
                self.counted["roll_back"] += 1
                disk.roll_back(image)
                self.start(name)

        self._later(ago_ms, put_back)
        return False

    # -- thieves ---------------------------------------------------------------------------------
    def thief(self) -> bool:
        """Send lies with the keys of all removed members, and of a node that was never a member.
        Try to write at the client port, too."""
        for certificate in INTRUDERS:
            send_unauthorized_requests(
                self.world, self.dice.choice(self.world.names), certificate, self.dice, 20
            )
        return send_forged_messages(self.world, self.dice)

    # -- faults that a disk does not survive -----------------------------------------------------
    def lose(self, name: str) -> None:
        self.lost.add(name)
        self.world.invariants.tampered_nodes.add(name)

    def rot(self, who: int, what: str, down: bool) -> bool:
        """Flip bits, while the node runs or is down."""
        name = self._name(who)
        if name in self.lost or not self.may_lose:
            return False
        if down:
            self.world.crash(name)
        if not self.world.nodes[name].disk.corrupt(what, self.dice):
            self.start(name)
            return False
        self.lose(name)
        self.start(name)
        return True

    def wipe(self, who: int) -> bool:
        name = self._name(who)
        if name in self.lost or not self.may_lose:
            return False
        self.world.crash(name)
        self.lose(name)
        self.world.nodes[name].disk.wipe()
        self.start(name)
        return True

    # -- the membership --------------------------------------------------------------------------
    def change(self, what: str, who: int) -> bool:
        """Change the members. This is no fault, and `Churn.made` counts it."""
        self.churn.do(what, who)
        return False

    # -- the end ---------------------------------------------------------------------------------
    def end(self) -> None:
        """End all faults. Nodes that are down stay down."""
        self.over = True
        self.churn.over = True
        self._cuts.clear()
        self.calm()
        for name, node in self.world.nodes.items():
            node.sync_us = CALM_SYNC_US
            node.stall_us = 0
            node.disk.pressure = 0
            node.disk.full = False
            node.disk.injector.crash_at = None
            node.disk.injector.fail_next = ""
            self.world.set_clock_rate(name, 1.0)


def _applied(disk: SimDisk) -> int:
    return disk.meta.applied_index if disk.meta else 0


ROTS = tuple(CORRUPTIONS)
