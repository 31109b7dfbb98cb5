"""Membership changes during the randomized simulation.

Like an operator, `Churn` makes one change at a time, and retries on random nodes until the change
succeeds or is rejected. It removes a voter only while the others have a majority of healthy disks.
The module `plan` schedules the changes.

`world` is the simulated cluster.
"""

from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Any

import msgpack

from dkv._errors import Code
from dkv._limits import MS
from dkv_actors.core.messages.messages import AdminResponse
from dkv_actors.core.raft.configuration import Configuration, initial_configuration
from tests.support.simulator.world import World

_POLL_INTERVAL_US = 50 * MS
_MAX_POLLS = 40  # Polls for a response before the request is sent again.
_MAX_ATTEMPTS = 8
# How long the leader needs to notice that a member's old disk no longer responds.
_FAILURE_DETECTION_US = 1_500 * MS
_MAX_MEMBERS = 7
# These errors mean that an earlier attempt succeeded but its response was lost.
_ALREADY_DONE_CODES = {
    "member_add": Code.MEMBER_EXISTS,
    "member_remove": Code.MEMBER_NOT_FOUND,
}
# In order: the transfer target cannot lead, the change would endanger the quorum, the joining node
# was never added, or its name is registered with a different disk id.
_PERMANENT_ERRORS = frozenset(
    (Code.BAD_LEADER_TRANSFEREE, Code.QUORUM_AT_RISK, Code.MEMBER_NOT_ADDED, Code.DISK_ID_MISMATCH)
)


class Churn:
    def __init__(self, world: World, rng: Random, lost_disks: set[str]) -> None:
        self.world = world
        self.rng = rng
        self.lost_disks = lost_disks  # Nodes whose disks are lost. Shared with the caller.
        self.size = len(world.names)  # The initial number of voters.
        self.completed_changes: Counter[str] = Counter()
        self.ever_removed: set[str] = set()
        self.removing = False  # Whether the current change removes or replaces a member.
        self.uncertain_removals: set[str] = set()  # Members whose removal has an unknown outcome.
        self.busy = False  # Whether a change is in progress.
        self.is_stopped = False
        self._last_node_number = self.size
        self._latest_config = initial_configuration(world.names)
        self._configs: dict[int, Configuration] = {}  # By log index.

    # -- the current members ---------------------------------------------------------------------
    def config(self) -> Configuration:
        """Return the newest configuration that any node has known to be committed."""
        nodes = [self.world.nodes[n] for n in self.world.running()]
        # A node that has just started has no Raft role yet.
        configs = [n.raft.config_history.committed for n in nodes if hasattr(n.raft, "role")]
        self._latest_config = max(
            [self._latest_config, *configs],
            # `has_initial_config` is false until the bootstrap has recorded the members in the log.
            key=lambda config: (config.has_initial_config, config.index),
        )
        self._configs[self._latest_config.index] = self._latest_config
        return self._latest_config

    def current_members(self) -> list[str]:
        """Return the members whose current disk id matches the configuration."""
        names = []
        for member in self.config().records:
            hard_state = (
                self.world.nodes[member.name].disk.hard_state
                if member.name in self.world.nodes
                else None
            )
            if hard_state is not None and hard_state.disk_id == member.disk_id:
                names.append(member.name)
        return names

    def _could_strand(self) -> bool:
        """Return whether a member with an outdated configuration knows just one current peer.

        A member accepts messages only from peers that it knows. If that peer left, the member
        could therefore never catch up (docs/operations/members.md).
        """
        disks = [
            self.world.nodes[name].disk
            for name in self.current_members()
            if name not in self.lost_disks
        ]
        current_members = {disk.hard_state.disk_id for disk in disks if disk.hard_state}
        for disk in disks:
            index = max((index for index in self._configs if index <= disk.last_index), default=0)
            if 0 < index < self._latest_config.index:
                known_disk_ids = {member.disk_id for member in self._configs[index].records}
                # The count includes the member itself.
                if len(known_disk_ids & current_members) <= 2:
                    return True
        return False

    def tolerable_disk_losses(self) -> int:
        """Return how many more voters may lose their disks."""
        if self.removing or self.uncertain_removals or self._could_strand():
            return 0
        voter_count = min(len(self.config().voters), self.size)
        return max((voter_count - 1) // 2 - len(self.lost_disks), 0)

    # -- changes ---------------------------------------------------------------------------------
    def start_change(self, change: str, target: int) -> None:
        """Start a change ("grow", "shrink", "replace" or "transfer") unless one is in progress.

        `target` selects a voter by index, or the leader if it is negative.
        """
        if not self.busy and not self.is_stopped and self.world.running():
            getattr(self, f"_{change}")(target)

    def _pick_voter(self, target: int) -> str | None:
        leader = self.world.leader()
        if target < 0:
            return leader
        voters = sorted(self.config().voters)
        return voters[target % len(voters)] if voters else None

    def _grow(self, target: int) -> None:
        if len(self.config().names) < _MAX_MEMBERS:
            self._last_node_number += 1
            self._add_member(f"n{self._last_node_number}", "grown", learner=target % 4 == 0)

    def _add_member(self, name: str, change: str, *, learner: bool) -> None:
        self.busy = True

        def on_added() -> None:
            if name not in self.world.nodes:
                self.world.create_joining_node(name)
            # A node's `actors` are None while the node is down.
            if self.world.nodes[name].actors is None:
                self.world.start(name)
            self._request("join", self._build_join_fields(name), lambda: self._finish(change))

        self._request("member_add", {"name": name, "learner": learner}, on_added)

    def _build_join_fields(self, name: str) -> dict[str, Any]:
        hard_state = self.world.nodes[name].disk.hard_state
        disk = hard_state.disk_id if hard_state else 0
        return {
            "name": name,
            "disk_id": disk,
            "peer_address": f"{name}:2380",
            "client_address": f"{name}:3000",
        }

    def _shrink(self, target: int) -> None:
        name = self._pick_voter(target)
        if name is None or len(self.config().voters) <= self.size or self.lost_disks - {name}:
            return
        change = "removed_leader" if name == self.world.leader() else "removed"
        self._remove(name, lambda: self._finish(change))

    def _remove(self, name: str, on_success: Callable[[], None]) -> None:
        if name not in self.lost_disks and self._could_strand():
            return
        self.busy = True
        self.removing = True
        self.ever_removed.add(name)
        self.uncertain_removals.add(name)

        def on_removed() -> None:
            self.uncertain_removals.discard(name)
            on_success()

        self._request("member_remove", {"name": name}, on_removed)

    def _replace(self, target: int) -> None:
        """Replace a member's disk under the same name, preferring a member whose disk is lost."""
        name = sorted(self.lost_disks)[0] if self.lost_disks else self._pick_voter(target)
        config = self.config()
        if name is None or name not in config.names or self.lost_disks - {name}:
            return
        if len(config.voters) < 3 and name in config.voters:
            return

        def reset_node() -> None:
            world = self.world
            world.crash(name)
            world.wipe(name)
            world.create_joining_node(name)

        def mark_healthy() -> None:
            # Call this only after the old disk has left the configuration. Until then its
            # acknowledgements still count towards a quorum.
            self.lost_disks.discard(name)
            # Nodes in `tampered_nodes` are exempt from the simulator's checks of disk and state.
            self.world.invariants.tampered_nodes.discard(name)

        def on_removed() -> None:
            reset_node()
            mark_healthy()
            self._add_member(name, "replaced", learner=False)

        def on_replace_accepted() -> None:
            reset_node()
            self.world.start(name)
            self.world.after(
                _FAILURE_DETECTION_US,
                lambda: self._request("join", self._build_join_fields(name), on_rejoined),
            )

        def on_rejoined() -> None:
            mark_healthy()
            self._finish("rejoined")

        if name in self.lost_disks:
            self.busy = True
            self.removing = True
            self.ever_removed.add(name)
            self._request("member_replace", {"name": name}, on_replace_accepted)
        else:
            self._remove(name, on_removed)

    def _transfer(self, target: int) -> None:
        name = self._pick_voter(abs(target))
        if name is not None and name != self.world.leader():
            self.busy = True
            self._request("leader_transfer", {"name": name}, lambda: self._finish("transferred"))

    def _finish(self, change: str = "") -> None:
        self.busy = False
        self.removing = False
        if change:
            self.completed_changes[change] += 1

    # -- admin requests ----------------------------------------------------------------------------
    def _request(
        self,
        op: str,
        fields: dict[str, Any],
        on_success: Callable[[], None],
        attempts_left: int = _MAX_ATTEMPTS,
    ) -> None:
        current_members = (
            [n for n in self.current_members() if n in self.world.running()]
            if self._is_any_node_ready()
            else []
        )
        if self.is_stopped or not attempts_left or not current_members:
            self._finish()
            return
        request_id = self.world.submit_admin(self.rng.choice(current_members), op, **fields)

        def retry() -> None:
            self._request(op, fields, on_success, attempts_left - 1)

        def poll(polls_left: int) -> None:
            response = self.world.admin_responses.get(request_id)
            if response is None and polls_left:
                self.world.after(_POLL_INTERVAL_US, lambda: poll(polls_left - 1))
            elif response is None or not self._handle_response(op, response, on_success):
                self.world.after(_POLL_INTERVAL_US, retry)

        poll(_MAX_POLLS)

    def _is_any_node_ready(self) -> bool:
        return any(hasattr(self.world.nodes[n].raft, "role") for n in self.world.running())

    def _handle_response(
        self, op: str, response: AdminResponse, on_success: Callable[[], None]
    ) -> bool:
        """Handle a response, and return False if the request should be retried."""
        if response.code in (Code.OK, _ALREADY_DONE_CODES.get(op)):
            assert response.code != Code.OK or isinstance(msgpack.unpackb(response.result), dict)
            on_success()
            return True
        if response.code in _PERMANENT_ERRORS or (op, response.code) == (
            "join",
            Code.MEMBER_NOT_FOUND,
        ):
            self._finish()
            return True
        return False
