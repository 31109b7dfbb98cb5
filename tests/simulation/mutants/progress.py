"""Mutants that keep every write safe, but make a cluster get stuck."""

from collections.abc import Callable

from dkv._limits import MS
from dkv.client._engine.node_selector import NodeSelector
from dkv.client._engine.retries import RetryEngine
from dkv_actors.consensus.handover import Handover
from dkv_actors.consensus.write_admission import WriteAdmission
from dkv_actors.core.kv import retention
from dkv_actors.core.raft import log_retention, proposals, transfer
from dkv_actors.core.raft.core import Raft
from dkv_actors.core.raft.log_writer import LogWriter
from dkv_actors.core.raft.progress import ReportedStatus
from dkv_actors.gateway.progress_notices import ProgressNotices
from dkv_actors.gateway.replies import ReplySender
from dkv_actors.gateway.window import ProposalWindow
from dkv_actors.gateway.writes import ClientWrites
from dkv_actors.state_machine import snapshot_sender
from tests.simulation.mutants import Edit, Mutant
from tests.support.simulator.progress import workloads
from tests.support.simulator.progress.cluster import MBIT, SLOWEST_SYNC_US, Conditions, Disk

_SLOW = Conditions(0, size=5)
_DISTANT = Conditions(0, bytes_per_s=100 * MBIT, round_trip_us=150 * MS)
_SLOW_DISKS = Conditions(0, disks=(Disk.steady(SLOWEST_SYNC_US),) * 3)


def _run(workload: Callable[[Conditions], None], conditions: Conditions) -> Callable[[int], None]:
    return lambda seed: workload(conditions._replace(seed=seed))


PROGRESS = (
    Mutant(
        "appended_proposal_reported_lost",
        "A follower repeats a proposal that the leader has appended.",
        _run(workloads.largest_write, _SLOW._replace(via_follower=True, round_trip_us=150 * MS)),
        (Edit(proposals, "append_proposal", "sender.boot_id, batch)", "0, batch)"),),
    ),
    Mutant(
        "lost_proposal_not_noticed",
        "A follower waits for a proposal that a broken connection has lost.",
        _run(workloads.reset_connections, _DISTANT),
        (Edit(ClientWrites, "find_proposals", "number <= last_number", "False"),),
    ),
    Mutant(
        "progress_notice_ignored",
        "A client sends copies of a write that is on its way to the followers.",
        _run(workloads.largest_write, _SLOW),
        (Edit(RetryEngine, "_handle_progress_notice", "attempt is None", "True"),),
    ),
    Mutant(
        "progress_notice_from_broken_node",
        "A node that cannot finish a write keeps its client waiting.",
        _run(workloads.leave_broken_node, Conditions(0, bytes_per_s=1_000 * MBIT)),
        (Edit(ProgressNotices, "send", "context.now.us - self._progress_us", "0"),),
    ),
    Mutant(
        "queued_replies_time_out",
        "A client repeats reads whose replies are queued behind earlier ones.",
        _run(workloads.bulk_read, _SLOW),
        (Edit(NodeSelector, "record_progress", "= time_us", "= 0"),),
    ),
    Mutant(
        "large_reply_not_announced",
        "A client asks other nodes for a reply that is on its way.",
        _run(workloads.slow_backup, _SLOW),
        (Edit(ReplySender, "reply", "len(response) > MAX_REPLY_FRAME_BYTES", "False"),),
    ),
    Mutant(
        "window_ignores_bytes",
        "A bulk load queues up on the links, ahead of everybody's writes.",
        _run(workloads.bulk_load, _SLOW._replace(round_trip_us=150 * MS)),
        (Edit(ProposalWindow, "reset", "= MIN_WINDOW_BYTES", "= 2**40"),),
    ),
    Mutant(
        "retries_bypass_window",
        "After a leader change, a whole bulk load queues up on the links.",
        _run(workloads.transfer_during_bulk_load, _SLOW),
        (
            Edit(ClientWrites, "retry", "_enqueue(request, is_urgent=True)", "_propose([request])"),
            # The pause would keep most of the load from becoming retries.
            Edit(ClientWrites, "handle_rejection", "self._paused_until_us = retry_us", "pass"),
        ),
    ),
    Mutant(
        "entries_sent_to_full_disk",
        "The leader keeps sending entries to a member that drops them.",
        _run(workloads.bulk_load, _SLOW._replace(faults=("full disk",))),
        (Edit(ReportedStatus, "update", "msg.disk_pressure < DiskPressure.CRITICAL", "True"),),
    ),
    Mutant(
        "every_renewal_lingers",
        "A client that renews its leases in turn waits for each.",
        _run(workloads.lone_renewals, _SLOW),
        (Edit(ClientWrites, "add", "self._next_renewals_us = 0", "pass"),),
    ),
    Mutant(
        "no_renewal_lingers",
        "Each client's renewal takes a log entry of its own.",
        _run(workloads.lone_renewals, _SLOW),
        (Edit(ClientWrites, "flush", "now_us + RENEWAL_LINGER_US", "0"),),
    ),
    Mutant(
        "one_chunk_per_round_trip",
        "A distant member's snapshot is slower than the writes.",
        _run(workloads.rejoin, _DISTANT),
        (
            Edit(
                snapshot_sender.SnapshotSender,
                "read_next_chunk",
                "transfer.is_window_full",
                "transfer.in_flight",
            ),
        ),
    ),
    Mutant(
        "transfer_holds_back_too_little",
        "A transfer that gains on the writes starts again and again.",
        _run(workloads.rejoin, _SLOW),
        (Edit(retention, "is_transfer_outrun", "2 * (usage.live_bytes + history_bytes)", "0"),),
    ),
    Mutant(
        "dead_member_has_space",
        "Puts fill the low disk that every commit depends on.",
        _run(workloads.low_disk, _SLOW),
        (
            Edit(
                WriteAdmission,
                "update_quorum_disk_pressure",
                "is_silent, not is_working",
                "False, False",
            ),
        ),
    ),
    Mutant(
        "log_for_dead_member_fills_disk",
        "The log is kept for a dead member until puts are rejected.",
        _run(workloads.small_disks, _SLOW),
        (Edit(log_retention, "trim", "raft.disk.available_bytes - WINDOW_BYTES", "2**40"),),
    ),
    Mutant(
        "election_outruns_disks",
        "A new term begins while the votes of the last one are being written.",
        _run(workloads.lose_leader, _SLOW_DISKS),
        (Edit(LogWriter, "start_write", "now_us, has_new_vote)", "now_us, False)"),),
    ),
    Mutant(
        "late_votes_ignored",
        "A candidate gives up before slow disks have written its votes.",
        _run(workloads.lose_leader, _SLOW_DISKS),
        (Edit(Raft, "become_pre_candidate", "self.candidacy", "None"),),
    ),
    Mutant(
        "stalled_leader_steps_down_silently",
        "After a short stall, the followers wait for a whole election timeout.",
        _run(workloads.stall_leader, _DISTANT),
        (
            Edit(
                Handover,
                "_hand_over",
                "transfer.start(raft, leader, targets[0])",
                "raft.become_follower(raft.term)",
            ),
        ),
    ),
    Mutant(
        "transfer_outruns_disks",
        "A leader with a hung disk stays, because its successor's disk is slow.",
        _run(workloads.stall_leader, _SLOW_DISKS),
        (Edit(transfer, "start", " + STALL_US", ""),),
    ),
    Mutant(
        "refused_writes_drain_the_queue",
        "During a transfer, a whole bulk load turns into retries, which overtake other writes.",
        _run(
            workloads.transfer_during_bulk_load,
            _SLOW._replace(disks=(Disk.steady(SLOWEST_SYNC_US),) * 5),
        ),
        (Edit(ClientWrites, "handle_rejection", "self._paused_until_us = retry_us", "pass"),),
    ),
    Mutant(
        "lag_ignores_the_state_machine",
        "A node that no longer applies entries tells its watches that nothing has changed.",
        _run(workloads.watch_lagging_node, _DISTANT),
        (Edit(Raft, "report_leader_contact", ".applied_index", ".dispatched_index"),),
    ),
)
