"""The store's policies, which decide what a leader appends and when it gives up its leadership.

They sit on top of Raft: they read its state and call its functions, and Raft knows none of them.
"""

from dkv_actors.consensus.handover import Handover
from dkv_actors.core.raft.core import Raft
from dkv_actors.core.raft.roles import Leader, Role


class _LeaderPolicies:
    """The policies of one term as leader. They end with that role, so nothing has to be reset."""

    def __init__(self, raft: Raft, leader: Leader) -> None:
        self.leader = leader
        self.handover = Handover(raft, leader)


class Policies:
    """Runs the policies whenever this node leads."""

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self._leading: _LeaderPolicies | None = None

    def on_role_change(self, role: Role) -> None:
        """Discard the state of the previous role, and start afresh if this node now leads."""
        self._leading = _LeaderPolicies(self._raft, role) if isinstance(role, Leader) else None

    def run_maintenance(self, *, is_heartbeat: bool) -> None:
        """Do the leader's periodic work. `is_heartbeat` means that its heartbeat timer expired."""
        leading = self._leading
        if leading is None:
            return
        if is_heartbeat:
            leading.handover.check()
