"""Membership changes in the random simulation.

As an operator would, it makes one change after the other, and asks any node until the change is
done or refused. A voter is removed only while the others have a majority of healthy disks. `plan`
decides when a change is due.
"""

from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Any

import msgpack

from dkv.errors import Code
from dkv.limits import MS
from dkv.messages.messages import AdminResponse
from dkv.raft.configuration import Configuration, initial_configuration
from tests.support.simulator.world import World

_LOOK_US = 50 * MS
_LOOKS = 40  # how often it looks for an answer before it asks again
_TRIES = 8
_SILENT_US = 1_500 * MS  # after this time a leader knows that a disk does not respond
_SIZE_MAX = 7
_DONE = {  # the answers if an earlier attempt was successful, but its answer was lost
    "member_add": Code.ALREADY_MEMBER,
    "member_remove": Code.NO_SUCH_MEMBER,
}
_FINAL = frozenset((Code.SUCCESSOR_UNFIT, Code.QUORUM_AT_RISK, Code.NOT_INVITED, Code.ANOTHER_DISK))


class Churn:
    def __init__(self, world: World, dice: Random, lost: set[str]) -> None:
        self.world = world
        self.dice = dice
        self.lost = lost
        self.size = len(world.names)
        self.made: Counter[str] = Counter()
        self.ever_removed: set[str] = set()
        self.removing = False
        self.doubtful: set[str] = set()  # their removal was requested, with unknown outcome
        self.busy = False
        self.over = False
        self._given = self.size
        self._last = initial_configuration(world.names)
        self._seen: dict[int, Configuration] = {}  # by index

    # -- the current members ---------------------------------------------------------------------
    def config(self) -> Configuration:
        """Return the newest configuration that any node has known to be committed."""
        nodes = [self.world.nodes[n] for n in self.world.running()]
        known = [n.raft.config_history.committed for n in nodes if hasattr(n.raft, "role")]
        self._last = max([self._last, *known], key=lambda c: (c.is_formed, c.index))
        self._seen[self._last.index] = self._last
        return self._last

    def present(self) -> list[str]:
        """Return the members whose node has the disk that the configuration names."""
        found = []
        for seat in self.config().records:
            hard = (
                self.world.nodes[seat.name].disk.hard_state
                if seat.name in self.world.nodes
                else None
            )
            if hard is not None and hard.disk_id == seat.disk_id:
                found.append(seat.name)
        return found

    def _could_strand(self) -> bool:
        """Return whether a member has missed changes, and knows only one of the present members.
        Without that one it could never return (docs/operations/members.md)."""
        disks = [self.world.nodes[name].disk for name in self.present() if name not in self.lost]
        present = {disk.hard_state.disk_id for disk in disks if disk.hard_state}
        for disk in disks:
            index = max((index for index in self._seen if index <= disk.last_index), default=0)
            if 0 < index < self._last.index:
                known = {seat.disk_id for seat in self._seen[index].records}
                if len(known & present) <= 2:  # with its own
                    return True
        return False

    def may_lose(self) -> int:
        """Return how many more voters may lose their disks."""
        if self.removing or self.doubtful or self._could_strand():
            return 0
        least = min(len(self.config().voters), self.size)
        return max((least - 1) // 2 - len(self.lost), 0)

    # -- changes ---------------------------------------------------------------------------------
    def do(self, change: str, who: int) -> None:
        if not self.busy and not self.over and self.world.running():
            getattr(self, f"_{change}")(who)

    def _voter(self, who: int) -> str | None:
        leader = self.world.leader()
        if who < 0:
            return leader
        voters = sorted(self.config().voters)
        return voters[who % len(voters)] if voters else None

    def _grow(self, who: int) -> None:
        if len(self.config().names) < _SIZE_MAX:
            self._given += 1
            self._invite(f"n{self._given}", "grown", learner=who % 4 == 0)

    def _invite(self, name: str, what: str, *, learner: bool) -> None:
        self.busy = True

        def invited() -> None:
            if name not in self.world.nodes:
                self.world.create_joining_node(name)
            if self.world.nodes[name].actors is None:
                self.world.start(name)
            self._ask("join", self._where(name), lambda: self._end(what))

        self._ask("member_add", {"name": name, "learner": learner}, invited)

    def _where(self, name: str) -> dict[str, Any]:
        hard = self.world.nodes[name].disk.hard_state
        disk = hard.disk_id if hard else 0
        return {
            "name": name,
            "disk": disk,
            "peer_address": f"{name}:2380",
            "client_address": f"{name}:3000",
        }

    def _shrink(self, who: int) -> None:
        name = self._voter(who)
        if name is None or len(self.config().voters) <= self.size or self.lost - {name}:
            return
        what = "removed_leader" if name == self.world.leader() else "removed"
        self._remove(name, lambda: self._end(what))

    def _remove(self, name: str, then: Callable[[], None]) -> None:
        if name not in self.lost and self._could_strand():
            return
        self.busy = True
        self.removing = True
        self.ever_removed.add(name)
        self.doubtful.add(name)

        def removed() -> None:
            self.doubtful.discard(name)
            then()

        self._ask("member_remove", {"name": name}, removed)

    def _replace(self, who: int) -> None:
        """Replace a member's disk, under the same name. A member with a lost disk comes first."""
        name = sorted(self.lost)[0] if self.lost else self._voter(who)
        config = self.config()
        if name is None or name not in config.names or self.lost - {name}:
            return
        if len(config.voters) < 3 and name in config.voters:
            return

        def begin_anew() -> None:
            world = self.world
            world.crash(name)
            world.wipe(name)
            world.create_joining_node(name)

        def trust() -> None:
            """Only after the old disk has left: until then its last acknowledgements count."""
            self.lost.discard(name)
            self.world.invariants.tampered_nodes.discard(name)

        def removed() -> None:
            begin_anew()
            trust()
            self._invite(name, "replaced", learner=False)

        def opened() -> None:
            begin_anew()
            self.world.start(name)
            self.world.after(_SILENT_US, lambda: self._ask("join", self._where(name), rejoined))

        def rejoined() -> None:
            trust()
            self._end("rejoined")

        if name in self.lost:
            self.busy = True
            self.removing = True
            self.ever_removed.add(name)
            self._ask("member_replace", {"name": name}, opened)
        else:
            self._remove(name, removed)

    def _transfer(self, who: int) -> None:
        name = self._voter(abs(who))
        if name is not None and name != self.world.leader():
            self.busy = True
            self._ask("leader_transfer", {"name": name}, lambda: self._end("transferred"))

    def _end(self, what: str = "") -> None:
        self.busy = False
        self.removing = False
        if what:
            self.made[what] += 1

    # -- asking ----------------------------------------------------------------------------------
    def _ask(
        self,
        op: str,
        fields: dict[str, Any],
        then: Callable[[], None],
        tries: int = _TRIES,
    ) -> None:
        present = [n for n in self.present() if n in self.world.running()] if self._lives() else []
        if self.over or not tries or not present:
            self._end()
            return
        number = self.world.submit_admin(self.dice.choice(present), op, **fields)

        def again() -> None:
            self._ask(op, fields, then, tries - 1)

        def look(looks: int) -> None:
            told = self.world.admin_responses.get(number)
            if told is None and looks:
                self.world.after(_LOOK_US, lambda: look(looks - 1))
            elif told is None or not self._settles(op, told, then):
                self.world.after(_LOOK_US, again)

        look(_LOOKS)

    def _lives(self) -> bool:
        return any(hasattr(self.world.nodes[n].raft, "role") for n in self.world.running())

    def _settles(self, op: str, told: AdminResponse, then: Callable[[], None]) -> bool:
        if told.code in (Code.OK, _DONE.get(op)):
            assert told.code != Code.OK or isinstance(msgpack.unpackb(told.result), dict)
            then()
            return True
        if told.code in _FINAL or (op, told.code) == ("join", Code.NO_SUCH_MEMBER):
            self._end()
            return True
        return False
