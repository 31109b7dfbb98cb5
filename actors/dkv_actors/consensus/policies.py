"""The store's policies, which decide what a leader appends and when it gives up its leadership.

They sit on top of Raft: they read its state and call its functions, and Raft knows none of them.

Raft has no hooks for them. A hook could change the log or the role in the middle of one of Raft's
functions, which could then no longer be checked against the thesis on their own.

Every node tracks which compaction and expiry are due, and each new leader appends them again. A
single request to the leader could be lost in a failover, and sessions would then never expire.
"""

from dkv._errors import Code
from dkv_actors.consensus.compaction_proposer import CompactionProposer
from dkv_actors.consensus.handover import Handover
from dkv_actors.consensus.lease_expiry import LeaseExpiry
from dkv_actors.consensus.write_admission import WriteAdmission
from dkv_actors.core.messages.address import Peer
from dkv_actors.core.messages.entries import EntryKind
from dkv_actors.core.messages.messages import NextExpiry, Propose
from dkv_actors.core.messages.payloads import pack_batch
from dkv_actors.core.raft import forwarding, proposals
from dkv_actors.core.raft.core import Raft
from dkv_actors.core.raft.roles import Leader, Role


class _LeaderPolicies:
    """The policies of one term as leader. They end with that role, so nothing has to be reset."""

    def __init__(self, raft: Raft, leader: Leader) -> None:
        self.leader = leader
        self.admission = WriteAdmission(raft, leader)
        self.lease_expiry = LeaseExpiry(raft, leader, self.admission)
        self.compaction = CompactionProposer(raft, leader)
        self.handover = Handover(raft, leader)


class Policies:
    """Runs the policies whenever this node leads.

    A follower also remembers what its state machine has asked for. The state machine does not ask
    again when this node is elected, or when an entry is lost with its leader.

    Args:
        raft: This node.
        quota_bytes: The storage quota, or 0 for none. The leader records its own in each batch, so
            that all replicas enforce the same.
    """

    def __init__(self, raft: Raft, quota_bytes: int) -> None:
        self._raft = raft
        self._quota_bytes = quota_bytes
        self._leading: _LeaderPolicies | None = None
        self._next_expiry = NextExpiry(0)
        self._requested_compaction: tuple[bytes, ...] = ()

    def record_next_expiry(self, msg: NextExpiry) -> None:
        """Remember when the next lease or session expires."""
        self._next_expiry = msg

    def record_compaction(self, requests: tuple[bytes, ...]) -> None:
        """Remember the packed requests that would compact the key history, if that is due."""
        self._requested_compaction = requests

    def on_role_change(self, role: Role) -> None:
        """Discard the state of the previous role, and start afresh if this node now leads."""
        self._leading = _LeaderPolicies(self._raft, role) if isinstance(role, Leader) else None

    def review_members(self) -> None:
        """Let a leader reconsider whether its quorum has disk space."""
        if self._leading is not None:
            self._leading.admission.update_quorum_disk_pressure()

    def handle_propose(self, sender: Peer, msg: Propose) -> None:
        """Append a batch of client requests as one entry, reject it, or forward it to the leader.

        Args:
            sender: An authenticated member, or this node if the batch is from its own gateway.
            msg: The batch.
        """
        raft = self._raft
        leading = self._leading
        if leading is None:
            forwarding.forward_proposal(raft, raft.role, sender, msg)
            return
        code = leading.admission.rejection_reason(needs_space=msg.needs_space)
        if proposals.has_timed_out(raft, leading.leader, sender, msg):
            code = Code.TIMEOUT
        if code is None:
            code = leading.admission.reserve(msg.max_write_bytes)
        if code is not None:
            proposals.reject(raft, sender, msg.batch, code)
            # The batch may have contained lease renewals, so let `run_maintenance` postpone expiry.
            raft.request_maintenance()
            return
        payload = pack_batch(
            sender.name, sender.boot_id, msg.batch, msg.requests, self._quota_bytes
        )
        proposals.append_proposal(
            raft, leading.leader, sender, msg.batch, EntryKind.COMMANDS, payload
        )

    def run_maintenance(self, *, is_heartbeat: bool) -> None:
        """Do the leader's periodic work. `is_heartbeat` means that its heartbeat timer expired."""
        leading = self._leading
        if leading is None:
            return
        if is_heartbeat:
            leading.handover.check()
        if self._raft.commit_index < leading.leader.first_index:
            return  # No entry of this term is committed yet.
        if leading.admission.rejection_reason(needs_space=False) is not None:
            # Renewals are being rejected, so leases must not expire now. Postpone expiry even if no
            # lease is known, because a slow state machine may not have reported its leases yet.
            leading.lease_expiry.postpone()
            return
        leading.lease_expiry.propose(self._next_expiry)
        leading.compaction.propose(self._requested_compaction)
