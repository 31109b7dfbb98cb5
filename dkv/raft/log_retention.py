"""How much log a node keeps: when its oldest entries are deleted, and when it is full."""

from dkv.limits import MAX_BACKLOG_BYTES
from dkv.messages.address import Local, Peer
from dkv.messages.entries import WINDOW_BYTES
from dkv.messages.messages import MAX_APPEND_BYTES, AdvanceBase, BaseAdvanced
from dkv.raft.core import Raft
from dkv.raft.roles import Role


def trim(raft: Raft) -> None:
    """Let the log delete entries that all members and this node's state.db have, except the
    newest. Beyond the limits of `retention` it also deletes entries that only a lagging member
    still needs; that member receives a snapshot. Limits in bytes come before those in
    entries."""
    keep = raft.settings.retention
    applied = min(raft.state_machine.durable_index, raft.state_machine.dispatched_index)
    if keep is None or applied <= raft.writes.trimmed:
        return
    through = max(raft.min_match - keep.tail, raft.tail.last.index - keep.entries)
    through = min(through, applied - keep.tail)
    tail_bytes = MAX_APPEND_BYTES if raft.disk_pressure else WINDOW_BYTES
    through = max(
        through if through - raft.writes.trimmed >= keep.step else 0,
        raft.log_size.trim_index_for(tail_bytes, min(raft.min_match, applied)),
        raft.log_size.trim_index_for(keep.bytes, applied),
    )
    if not 0 < raft.config.opened_index <= through:
        return  # the log must not begin after an unfinished formation
    if through > raft.writes.trimmed:
        raft.writes.trimmed = through
        raft.send(Local.LOG, AdvanceBase(through))


def note_base(raft: Raft, _role: Role, _me: Peer, msg: BaseAdvanced) -> None:
    """The log has deleted the entries through `base`."""
    base = msg.base
    if base.index > raft.tail.base.index:  # unless a snapshot was installed meanwhile
        raft.tail.rebase(base)
        raft.log_size.trim(base.index)


def is_full(raft: Raft) -> bool:
    """Whether entries that wait for the state machine fill the log beyond its limit. They
    cannot be deleted, so a follower takes no more until its state machine has applied some."""
    keep = raft.settings.retention
    if keep is None or raft.state_machine.dispatched_index >= raft.commit_index:
        return False
    waiting_bytes = raft.log_size.bytes_between(raft.state_machine.durable_index, raft.commit_index)
    return waiting_bytes > max(keep.bytes, 2 * MAX_BACKLOG_BYTES)
