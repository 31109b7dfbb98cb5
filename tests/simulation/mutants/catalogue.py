"""The list of all mutants. A feature that adds a guarantee should add mutants that violate it.

Section numbers refer to the Raft paper or, for membership changes, to the Raft thesis.
"""

from dkv_actors.core.cluster import address_book, peer_filter
from dkv_actors.core.kv import compaction, sessions, state
from dkv_actors.core.kv.apply import Applier
from dkv_actors.core.kv.reads import list_keys as listing
from dkv_actors.core.raft import (
    bootstrap,
    commit,
    configuration,
    core,
    election,
    follower,
    handlers,
    membership,
    progress,
    quorum,
    replication,
    roles,
    snapshots,
    turn,
)
from dkv_actors.core.raft import reads as read_index
from dkv_actors.gateway import admission, requests
from dkv_actors.gateway.reads import ClientReads
from dkv_actors.log import log
from dkv_actors.runtime.storage import start_checks
from dkv_actors.state_machine import snapshot_receiver, snapshot_sender, state_check, state_machine
from dkv_actors.state_machine.commit_scheduler import CommitScheduler
from dkv_actors.state_machine.entry_queue import EntryQueue
from tests.simulation.mutants import Edit, Mutant
from tests.simulation.mutants.backup import BACKUP
from tests.simulation.mutants.busy_queue import BUSY_QUEUE
from tests.simulation.mutants.data_model import DATA_MODEL, EXPIRY_FORGOTTEN
from tests.simulation.mutants.deployments import DEPLOYMENTS
from tests.simulation.mutants.django_tasks import DJANGO_TASKS
from tests.simulation.mutants.failover import FAILOVER
from tests.simulation.mutants.health import HEALTH
from tests.simulation.mutants.joining import JOINING
from tests.simulation.mutants.lock_queues import LOCK_QUEUES
from tests.simulation.mutants.long_history import LONG_HISTORY
from tests.simulation.mutants.lost_revisions import LOST_REVISIONS
from tests.simulation.mutants.permissions import PERMISSIONS
from tests.simulation.mutants.production import PRODUCTION
from tests.simulation.mutants.progress import PROGRESS
from tests.simulation.mutants.purging import PURGING
from tests.simulation.mutants.pushes import PUSHES
from tests.simulation.mutants.queue_lookup import QUEUE_LOOKUP
from tests.simulation.mutants.queue_options import QUEUE_OPTIONS
from tests.simulation.mutants.queue_outcomes import QUEUE_OUTCOMES
from tests.simulation.mutants.queue_priorities import QUEUE_PRIORITIES
from tests.simulation.mutants.read_cache import READ_CACHE
from tests.simulation.mutants.recipes import RECIPES
from tests.simulation.mutants.recreated_cluster import RECREATED_CLUSTER
from tests.simulation.mutants.restore import RESTORE
from tests.simulation.mutants.rollback import ROLLBACK
from tests.simulation.mutants.schedule_controls import SCHEDULE_CONTROLS
from tests.simulation.mutants.scheduled_task import SCHEDULED_TASK
from tests.simulation.mutants.silent_leader import SILENT_LEADER
from tests.simulation.mutants.space import SPACE
from tests.simulation.mutants.take import TAKE
from tests.simulation.mutants.watch_hints import WATCH_HINTS
from tests.simulation.mutants.witnessed_reads import WITNESSED_READS
from tests.simulation.scenarios import test_reads
from tests.support.simulator import fault_profiles

# Members normally record the highest index that each disk has acknowledged, to detect rollbacks.
_DISABLE_ROLLBACK_DETECTION = (
    Edit(core.Raft, "sync_progress", "self.acknowledged.get(disk_id)", "0"),
    Edit(
        handlers, "receive", "raft.detect_data_loss(raft.acknowledged.get(raft.disk_id))", "False"
    ),
)

CATALOGUE = (
    # -- durability --------------------------------------------------------------------------------
    Mutant(
        "ack_before_fsync",
        "The log releases acknowledgements and votes before they are durable (§5, thesis 10.2.1).",
        fault_profiles.CRASHES,
        (
            Edit(
                log.Log,
                "_handle_batch",
                "    outbox: Outbox = []\n",
                "    outbox: Outbox = []\n    self._log_store.commit()\n",
            ),
            Edit(log.Log, "_handle_batch", "sync_us = self._log_store.commit()", "sync_us = 0"),
        ),
    ),
    Mutant(
        "vote_not_persisted",
        "A vote is not written with its term, so the node can vote again after a restart (§5.2).",
        fault_profiles.SPLIT_VOTES,
        (Edit(log.Log, "_write", "voted_for=msg.voted_for", "voted_for=0"),),
    ),
    Mutant(
        "vote_before_its_watermark",
        "A vote is sent before the watermark records it, so a rolled-back node can vote again.",
        fault_profiles.SPLIT_VOTES,
        (Edit(log.Log, "_handle_batch", "self._has_new_term_or_vote() or ", ""),),
    ),
    Mutant(
        "vote_request_before_sync",
        "A candidate requests votes before its own term and vote are durable.",
        fault_profiles.SPLIT_VOTES,
        (
            Edit(
                election,
                "campaign",
                "    requests = [(peer, candidate.request) for peer in _other_voters(raft)]\n",
                "    requests = []\n"
                "    for peer in _other_voters(raft):\n"
                "        raft.send(peer, candidate.request)\n",
            ),
        ),
    ),
    Mutant(
        "empty_append_acked_before_sync",
        "An empty AppendEntries is acknowledged while earlier entries are still being synced.",
        fault_profiles.SLOW_SYNCS,
        (
            Edit(
                follower,
                "handle_append_entries",
                "    raft.persist(",
                "    if not msg.entries:\n"
                "        raft.send(sender, ack)\n"
                "        return\n"
                "    raft.persist(",
            ),
        ),
    ),
    Mutant(
        "replaced_write_counts_as_persisted",
        "A completed write counts for the entries that have since replaced its entries (the ABA "
        "race of asynchronous storage).",
        fault_profiles.SLOW_SYNCS,
        (Edit(core.Raft, "truncate", "self.log_writer.invalidate_after(index - 1)", "pass"),),
    ),
    Mutant(
        "applied_before_persisted",
        "The state machine applies committed entries that the local log has not persisted.",
        fault_profiles.SLOW_SYNCS,
        (
            Edit(turn, "finish", "raft.applicable_index", "raft.commit_index"),
            Edit(core.Raft, "assert_invariants", "self.persisted_index", "self.commit_index"),
        ),
    ),
    Mutant(
        "watermark_ignored",
        "A log that ends before its watermark is accepted, which loses acknowledged entries. "
        "Rollback detection by peers is disabled too, because it would mask the bug.",
        fault_profiles.LOG_CORRUPTION,
        (
            Edit(
                start_checks,
                "_read_log",
                "if reader.last.index < watermark.index:",
                "if False:",
            ),
            *_DISABLE_ROLLBACK_DETECTION,
        ),
    ),
    Mutant(
        "corrupt_entry_accepted",
        "The checksum chain is not verified: a flipped bit in the log is applied and sent on.",
        fault_profiles.LOG_CORRUPTION,
        (Edit(start_checks._LogReader, "read", "or not is_intact(entry, self.last.checksum)", ""),),
    ),
    Mutant(
        "corrupt_last_entry_truncated",
        "A corrupt last entry is truncated as a torn write, although it was acknowledged.",
        fault_profiles.LOG_CORRUPTION,
        (
            Edit(
                start_checks,
                "_read_log",
                "        reader.read(entry)\n",
                "        if not is_intact(entry, reader.last.checksum):\n            break\n"
                "        reader.read(entry)\n",
            ),
            Edit(
                start_checks,
                "_read_log",
                "if reader.last.index < watermark.index:",
                "if False:",
            ),
        ),
    ),
    Mutant(
        "applied_index_not_atomic",
        "The applied index is committed one transaction later than the state: entries are applied "
        "again after a crash.",
        fault_profiles.CRASHES,
        (
            Edit(
                state.State,
                "commit",
                "    self._committed_meta = self.meta()\n"
                "    self.store.commit(self._committed_meta, updates, deleted_ids)\n",
                "    before = self._committed_meta\n    self._committed_meta = self.meta()\n"
                "    self.store.commit(before, updates, deleted_ids)\n",
            ),
        ),
    ),
    Mutant(
        "commit_reported_durable_early",
        "A state.db commit is reported as durable while still in progress, so the log trims "
        "entries that are needed after a crash.",
        fault_profiles.SHORT_LOG,
        (Edit(CommitScheduler, "poll", "not state.store.poll_commit(wait=wait)", "False"),),
    ),
    Mutant(
        "apply_continues_after_rollback",
        "A failed statement rolls back the open transaction, and the state machine continues.",
        fault_profiles.FULL_DISK,
        (
            Edit(
                state_machine.StateMachine,
                "handle",
                "        raise runner.state.store.to_fatal_error(error) from error\n",
                "        state.store.file.forget()\n"
                "        entries.applying = None\n"
                "        return []\n",
            ),
        ),
    ),
    # -- elections -------------------------------------------------------------------------------
    Mutant(
        "half_is_a_majority",
        "The quorum is one too small: two of four, or one of three (§5.2, §5.3).",
        fault_profiles.GENERAL,
        (Edit(quorum, "majority", "size // 2 + 1", "max(size // 2, 1)"),),
    ),
    Mutant(
        "two_votes_per_term",
        "A follower votes for every candidate, even if it has voted in this term (§5.2).",
        fault_profiles.SPLIT_VOTES,
        (
            Edit(
                election,
                "handle_request_vote",
                "raft.voted_for in (NO_VOTE, sender.disk_id)",
                "True",
            ),
            Edit(core.Raft, "grant_vote", "self.voted_for in (NO_VOTE, candidate.disk_id)", "True"),
        ),
    ),
    Mutant(
        "vote_for_a_shorter_log",
        "A vote goes to a candidate whose log lacks entries that this node may have acknowledged "
        "(§5.4.1).",
        fault_profiles.GENERAL,
        (
            Edit(
                election,
                "_is_log_up_to_date",
                "(msg.last_term, msg.last_index) >=",
                "True or (msg.last_term, msg.last_index) >=",
            ),
        ),
    ),
    Mutant(
        "disk_id_ignored",
        "Members are identified by name only, so a wiped node votes and acknowledges as before.",
        fault_profiles.WIPES,
        (
            Edit(
                configuration.Configuration,
                "is_voter",
                "not self.has_initial_config or record.disk_id == disk_id",
                "True",
            ),
            Edit(
                peer_filter.SenderClassifier,
                "classify",
                "if envelope.disk_id in disk_ids",
                "if True",
            ),
            Edit(
                peer_filter.PeerFilter,
                "_filter_messages",
                "or not config.bootstrapped_index",
                "or True",
            ),
            Edit(core.Raft, "peer", "disk_id in (UNKNOWN, last_seen.disk_id)", "last_seen.disk_id"),
            Edit(
                progress.Progress, "record_ack", "self.acked_disk_id in (UNKNOWN, disk_id)", "True"
            ),
        ),
    ),
    Mutant(
        "first_election_by_majority",
        "Bootstrap needs only a majority, so a wiped node can help to bootstrap a second cluster.",
        fault_profiles.BOOTSTRAP,
        (
            Edit(
                configuration.Configuration,
                "votes_needed",
                "majority(size) if self.has_initial_config else size",
                "majority(size)",
            ),
            Edit(
                bootstrap,
                "append_initial_members",
                "len(votes) >= len(raft.config.voters)",
                "True",
            ),
        ),
    ),
    # -- replication -------------------------------------------------------------------------------
    Mutant(
        "stale_append_truncates",
        "A stale, duplicated or short AppendEntries truncates later entries (§5.3).",
        fault_profiles.DELAYED_MESSAGES,
        (
            Edit(
                follower,
                "_append_new_entries",
                "    return truncate_from\n",
                "    if not raft.log_writer.unwritten and msg.entries"
                " and index < tail.last.index:\n"
                "        truncate_from = index + 1\n        raft.truncate(truncate_from)\n"
                "    return truncate_from\n",
            ),
        ),
    ),
    Mutant(
        "commit_of_old_terms",
        "A leader commits entries of older terms by counting replicas (Figure 8, §5.4.2).",
        fault_profiles.FIGURE_8,
        (Edit(commit, "_maybe_commit", "index < leader.first_index or ", ""),),
    ),
    Mutant(
        "commit_beyond_the_append",
        "A follower commits beyond the entries that it has verified in this term (§5.3). To "
        "expose this, the leader probes further back than usual, which Raft allows.",
        fault_profiles.SMALL_APPENDS,
        (
            Edit(
                replication,
                "handle_append_rejected",
                "msg.prev_index - 1) + 1",
                "msg.prev_index - 1) - 3",
            ),
            Edit(
                follower,
                "handle_append_entries",
                "min(msg.commit_index, follower.verified_index)",
                "msg.commit_index",
            ),
        ),
    ),
    Mutant(
        "heartbeat_commit_unbounded",
        "A follower commits up to the index in a Commit or heartbeat, whatever entry it has there.",
        fault_profiles.DIVERGENT_LOGS,
        (
            Edit(
                follower,
                "handle_commit",
                "min(msg.commit_index, follower.verified_index)",
                "msg.commit_index",
            ),
            Edit(
                follower,
                "handle_heartbeat",
                "min(msg.commit_index, follower.verified_index)",
                "msg.commit_index",
            ),
        ),
    ),
    Mutant(
        "uncommitted_index_announced",
        "The leader announces its last index as the commit index to members with waiting clients.",
        fault_profiles.SLOW_SYNCS,
        (
            Edit(
                replication,
                "_send_updates",
                "Commit(term=raft.term, commit_index=raft.commit_index)",
                "Commit(term=raft.term, commit_index=raft.log.last.index)",
            ),
        ),
    ),
    Mutant(
        "old_acknowledgements_count",
        "An acknowledgement of an older term counts in this one, though its entries may be gone.",
        fault_profiles.STALE_ACKS,
        (
            Edit(
                handlers,
                "_accept_term",
                "    if msg.term < raft.term:\n",
                "    if msg.term < raft.term:\n"
                "        if isinstance(msg, AppendAccepted):\n            return True\n",
            ),
            Edit(
                commit,
                "handle_append_accepted",
                "checksum is not None and checksum != msg.checksum",
                "False",
            ),
        ),
    ),
    Mutant(
        "match_index_decreases",
        "A late acknowledgement lowers a member's match index.",
        fault_profiles.DELAYED_MESSAGES,
        (Edit(progress.Progress, "record_ack", "max(self.match_index, index)", "index"),),
    ),
    Mutant(
        "leader_counts_itself_early",
        "A leader counts its own entries before its own disk has them (thesis 10.2.1).",
        fault_profiles.CRASHES,
        (
            Edit(
                replication,
                "replicate",
                "    is_delay_over =",
                "    if leader.own_progress is not None:\n"
                "        leader.own_progress.record_ack(raft.disk_id, raft.log.last.index)\n"
                "    is_delay_over =",
            ),
        ),
    ),
    # -- reads -----------------------------------------------------------------------------------
    Mutant(
        "read_before_own_commit",
        "A new leader serves reads before committing an entry of its own term (thesis 6.4).",
        test_reads.read_at_a_new_leader,
        (
            Edit(
                read_index,
                "handle_read_index",
                "max(raft.commit_index, leader.first_index)",
                "raft.commit_index",
            ),
        ),
    ),
    Mutant(
        "read_without_heartbeat_round",
        "A leader serves reads without confirming its leadership.",
        fault_profiles.READS,
        (
            Edit(
                read_index,
                "handle_read_index",
                "follower_acks >= leader.follower_acks_needed",
                "True",
            ),
        ),
    ),
    Mutant(
        "read_joins_round_in_progress",
        "A read is confirmed by a round of heartbeats that began before the read.",
        fault_profiles.STALE_HEARTBEATS,
        (Edit(read_index, "handle_read_index", "leader.round + 1", "leader.round"),),
    ),
    Mutant(
        "learner_confirms_its_read",
        "A learner that forwards a read counts towards the quorum that confirms it.",
        test_reads.read_relayed_by_a_learner,
        (Edit(read_index, "handle_read_index", "raft.config.is_voter(", "raft.config.is_member("),),
    ),
    Mutant(
        "read_of_another_term_confirms",
        "A relayed read confirms the leader although its sender is in another term.",
        test_reads.read_of_a_later_term,
        (Edit(read_index, "handle_read_index", "msg.term == raft.term", "msg.term"),),
    ),
    Mutant(
        "relayed_read_before_own_commit",
        "A new leader serves a forwarded read before committing an entry of its own term.",
        test_reads.read_relayed_to_a_new_leader,
        (Edit(read_index, "handle_read_index", " and index <= raft.commit_index", ""),),
    ),
    Mutant(
        "two_of_five_confirm_a_read",
        "The leader and the node that forwards a read count as a quorum in any cluster size.",
        test_reads.read_relayed_by_one_of_five,
        (
            Edit(
                read_index,
                "handle_read_index",
                ">= leader.follower_acks_needed",
                ">= min(leader.follower_acks_needed, 1)",
            ),
        ),
    ),
    Mutant(
        "old_round_counts",
        "A response to an earlier heartbeat round confirms the latest round (etcd #20418).",
        fault_profiles.READS,
        (
            Edit(
                replication,
                "handle_heartbeat_response",
                "min(msg.round, leader.round)",
                "leader.round",
            ),
        ),
    ),
    Mutant(
        "read_before_applied",
        "A read is served before the state machine has applied the read index.",
        fault_profiles.DELAYED_MESSAGES,
        (Edit(ClientReads, "handle_read_index", "requests, msg.index)", "requests, 0)"),),
    ),
    Mutant(
        "speculative_read_unconfirmed",
        "A leader returns a speculatively executed read before confirming its leadership.",
        fault_profiles.READS,
        (Edit(ClientReads, "_execute_speculatively", "read_index=None", "read_index=0"),),
    ),
    Mutant(
        "speculative_read_stale",
        "A speculative read is returned although it ran before the read index was applied.",
        fault_profiles.SLOW_READS,
        (
            Edit(
                ClientReads,
                "handle_read_response",
                "elif msg.applied_index < read_index:",
                "elif False:",
            ),
        ),
    ),
    Mutant(
        "speculative_read_after_step_down",
        "A deposed leader returns the result of a speculative read.",
        fault_profiles.READS,
        (
            Edit(
                ClientReads,
                "handle_rejection",
                "    requests = [",
                "    early = self._executions.get(self._speculative_batch)\n"
                "    if early and early.buffered_response"
                " and early.requests.get(0) in batch.requests:\n"
                "        early.read_index = 0\n"
                "        self.handle_read_response(early.buffered_response)\n"
                "    requests = [",
            ),
        ),
    ),
    Mutant(
        "read_joins_an_earlier_batch",
        "A read takes the index of a batch that began before the read arrived.",
        fault_profiles.SLOW_READS,
        (
            Edit(
                ClientReads,
                "_request_index",
                "    number = self._tracker.add_sent_batch(",
                "    if earlier := self._tracker.batches.get(getattr(self, 'last', 0)):\n"
                "        earlier.requests += requests\n"
                "        self._executions.pop(self.last, None)\n"
                "        return\n"
                "    number = self.last = self._tracker.add_sent_batch(",
            ),
        ),
    ),
    # -- clients ---------------------------------------------------------------------------------
    Mutant(
        "session_responses_not_durable",
        "Cached session responses are not persisted, so a retry after a restart executes again.",
        fault_profiles.RETRIES,
        (
            Edit(
                sessions.Session,
                "pack",
                "[astuple(self._responses[sequence]) for sequence in self._sequences]",
                "()",
            ),
        ),
    ),
    Mutant(
        "key_index_forgotten",
        "The key index is not rebuilt after a restart, so existing keys appear to be absent.",
        fault_profiles.CRASHES,
        (
            Edit(
                state_check,
                "load_state",
                "check_store(state.store, state.keys)",
                "check_store(state.store, type(state.keys)())",
            ),
        ),
    ),
    Mutant(
        "only_last_response_cached",
        "A session caches only its last response, so a retry of an earlier request executes again.",
        fault_profiles.RETRIES,
        (
            Edit(
                sessions.Session,
                "add",
                "    self._responses[",
                "    self._responses.clear()\n    self._sequences.clear()\n    self._responses[",
            ),
        ),
    ),
    Mutant(
        "only_single_writes_cached",
        "A session caches only single-write requests, so a retried batch executes again.",
        fault_profiles.RETRIES,
        (
            Edit(
                Applier,
                "_apply_request",
                "state.sessions.record(",
                "count > 1 or state.sessions.record(",
            ),
        ),
    ),
    Mutant(
        "rejection_aborts_request",
        "A rejected write prevents the later writes of the same request from executing.",
        fault_profiles.RETRIES,
        (
            Edit(
                Applier,
                "_execute",
                'if op.kind.route != "write":',
                'if op.kind.route != "write" or errors:',
            ),
        ),
    ),
    Mutant(
        "overlap_accepted",
        "A request is executed although its sequence numbers overlap an earlier request's.",
        fault_profiles.RETRIES,
        (
            Edit(
                sessions.Session,
                "deduplicate",
                "if neighbor.first_sequence + neighbor.count > first_sequence:",
                "if 0:",
            ),
        ),
    ),
    Mutant(
        "different_request_treated_as_retry",
        "A different request with the same sequence numbers gets the cached response.",
        fault_profiles.RETRIES,
        (Edit(sessions.Session, "deduplicate", " and response.digest == digest", ""),),
    ),
    Mutant(
        "response_sent_to_wrong_request",
        "The gateway sends a response to every pending request with the same sequence numbers.",
        fault_profiles.RETRIES,
        (
            Edit(
                requests.PendingWrite,
                "__init__",
                "message.first_sequence, digest)",
                "message.first_sequence, len(raw_ops))",
            ),
            # An edited method is compiled outside its class, where `super` needs arguments.
            Edit(requests.PendingWrite, "__init__", "super()", "super(PendingWrite, self)"),
        ),
    ),
    Mutant(
        "unknown_operations_skip_authorization",
        "A session request with only unknown operations enters the log without authorization.",
        fault_profiles.INTRUDERS,
        (
            Edit(
                admission.Admission,
                "_admit_session_writes",
                "self.validator.parse(message.ops[0])",
                "return PendingWrite(reply_to, principal, message, ops.Put.kind, "
                "message.ops, WriteFlags(), now_us)",
            ),
        ),
    ),
    Mutant(
        "results_reordered",
        "The results of a request are not in the order of its operations.",
        fault_profiles.RETRIES,
        (Edit(Applier, "_execute", "state.revision, results,", "state.revision, results[::-1],"),),
    ),
    Mutant(
        "expired_session_executes",
        "A command of an expired session is executed as if it were a first attempt.",
        fault_profiles.EXPIRY,
        (
            Edit(
                sessions.Sessions,
                "use",
                "        return Code.SESSION_LOST\n",
                "        session = self._sessions[session_id] = Session(owner, cluster_time_ms)\n"
                "        self._by_owner.setdefault(owner, {})[session_id] = session\n",
            ),
        ),
    ),
    Mutant(
        "expiry_proposed_once",
        "A leader proposes an EXPIRE entry only once. If that entry is lost, sessions never "
        "expire.",
        fault_profiles.IDLE_SESSIONS,
        EXPIRY_FORGOTTEN,
    ),
    Mutant(
        "results_ignore_boot_id",
        "Results for requests from before a restart are matched to the node's new requests.",
        fault_profiles.RESTARTS,
        (
            Edit(
                EntryQueue,
                "_finish_entry",
                "results.node == self._node and results.boot_id == self._boot_id",
                "results.node == self._node",
            ),
        ),
    ),
    Mutant(
        "unknown_outcome_reported_as_rejected",
        "A forwarded write with an unknown outcome is reported as definitely not applied.",
        fault_profiles.RETRIES,
        (
            Edit(
                requests.PendingRequest,
                "is_definitely_unapplied",
                "self.attempts == self.rejected_attempts",
                "True",
            ),
        ),
    ),
    # -- the membership --------------------------------------------------------------------------
    Mutant(
        "change_before_own_term",
        "A leader changes the members before it has committed an entry of its own term (raft-dev, "
        "10 July 2015).",
        fault_profiles.TWO_ADDS,
        (
            Edit(
                membership,
                "check_ready_for_change",
                "if raft.commit_index < leader.first_index:",
                "if False:",
            ),
        ),
    ),
    Mutant(
        "two_changes_at_once",
        "A second membership change begins before the first is committed (thesis §4.1).",
        fault_profiles.CONCURRENT_PROMOTIONS,
        (
            Edit(
                membership,
                "check_ready_for_change",
                "if config.index > raft.commit_index:",
                "if False:",
            ),
        ),
    ),
    Mutant(
        "learner_counted",
        "The acknowledgements of a learner count towards a majority (§4.2.1).",
        fault_profiles.CHURN,
        (
            Edit(
                roles.Leader,
                "track_members",
                "[progress[name] for name in config.voters]",
                "list(progress.values())",
            ),
        ),
    ),
    Mutant(
        "removed_leader_counts_itself",
        "A leader that the newest configuration removes counts its own disk (§4.2.2).",
        fault_profiles.LEADER_REMOVAL,
        (
            Edit(
                roles.Leader,
                "track_members",
                "    self.voters = [progress[name] for name in config.voters]\n",
                "    if me.name in self.progress:\n"
                "        progress.setdefault(me.name, self.progress[me.name])\n"
                "    names = dict.fromkeys((*config.voters, me.name))\n"
                "    self.voters = [progress[name] for name in names if name in progress]\n",
            ),
            Edit(
                roles.Leader,
                "track_members",
                "progress[me.name] if config.is_member(me.name, me.disk_id) else None",
                "progress.get(me.name)",
            ),
        ),
    ),
    Mutant(
        "change_kept_after_truncation",
        "A configuration stays in force although its entry was replaced (§4.1).",
        fault_profiles.TRUNCATED_CONFIG,
        (
            Edit(
                core.Raft,
                "truncate",
                "self._switch_to_config(self.config_history.truncate(index))",
                "pass",
            ),
        ),
    ),
    # -- which senders are accepted --------------------------------------------------------------
    Mutant(
        "any_disk_of_a_known_key",
        "A member is only its name and key: after its disk was replaced, a copy of the old key is "
        "accepted.",
        fault_profiles.STOLEN_KEYS,
        (
            Edit(
                peer_filter.SenderClassifier,
                "classify",
                "if envelope.disk_id in disk_ids",
                "if disk_ids",
            ),
        ),
    ),
    Mutant(
        # The bootstrap checksum is that of the log entry with the initial configuration.
        "unknown_sender_accepted",
        "Any sender that knows the bootstrap checksum is accepted as a possible new member.",
        fault_profiles.STOLEN_KEYS,
        (
            Edit(
                peer_filter.SenderClassifier,
                "classify",
                "    if not disk_ids:\n        return SenderStatus.UNKNOWN\n",
                "    if not disk_ids"
                " and envelope.bootstrap_checksum == raft.config.initial_config_checksum:\n"
                "        return SenderStatus.MEMBER\n",
            ),
            Edit(
                peer_filter.PeerFilter,
                "receive",
                "if key in self._classifier.retired_keys:",
                "if False:",
            ),
        ),
    ),
    Mutant(
        "removed_leader_skips_disk_check",
        "A removed node acts as if it were bootstrapping, and so stops checking disk ids.",
        fault_profiles.COPIED_KEY,
        (
            Edit(
                address_book.AddressBook,
                "is_bootstrapping",
                " or config.has_removed(self._disk_id)",
                "",
            ),
        ),
    ),
    Mutant(
        "newer_config_not_shared",
        "Members do not share newer configurations, so a node that was down never accepts a "
        "leader that joined in the meantime.",
        fault_profiles.UNKNOWN_LEADER,
        (
            Edit(
                peer_filter.PeerFilter,
                "_handle_hello",
                "msg.index < self._committed_config.index",
                "False",
            ),
        ),
    ),
    # -- disks that were rolled back -------------------------------------------------------------
    Mutant(
        "acknowledged_indexes_ignored",
        "A rollback is detected only by the leader to which the lost entries were acknowledged.",
        fault_profiles.ROLLED_BACK,
        _DISABLE_ROLLBACK_DETECTION,
    ),
    Mutant(
        "acknowledged_indexes_forgotten",
        "A node loses its record of the other members' acknowledged indexes when it restarts.",
        fault_profiles.ROLLED_BACK,
        (
            Edit(
                start_checks._LogReader,
                "start",
                "acknowledged=self.watermark.acknowledged",
                "acknowledged=()",
            ),
        ),
    ),
    Mutant(
        "acks_shared_only_in_heartbeats",
        "Acknowledged indexes are exchanged only in heartbeats, and not during elections.",
        fault_profiles.ROLLED_BACK_MAJORITY,
        (Edit(handlers, "receive", "_has_acks(msg)", "isinstance(msg, Heartbeat)"),),
    ),
    # -- snapshots -------------------------------------------------------------------------------
    Mutant(
        "snapshot_without_sessions",
        "Snapshots silently omit sessions, so a retry executes again or gets a different "
        "response than on other nodes.",
        fault_profiles.SNAPSHOTS,
        (
            Edit(
                snapshot_sender.SnapshotSender,
                "_read_chunk",
                "state.records.packed()",
                "[]",
            ),
            Edit(
                snapshot_receiver.SnapshotReceiver,
                "_verify_complete",
                "    records = self",
                "    meta = meta._replace(record_sum=0)\n    records = self",
            ),
        ),
    ),
    Mutant(
        "log_kept_after_snapshot",
        "Consensus keeps its old log although state.db was replaced by a snapshot.",
        fault_profiles.SNAPSHOTS,
        (
            Edit(
                snapshots,
                "handle_installed",
                "    raft.restore_snapshot(msg)\n",
                "    is_in_range = raft.log.base.index <= msg.index <= raft.log.last.index\n"
                "    if not is_in_range or raft.log.term_at(msg.index) != msg.term:\n"
                "        return\n"
                "    raft.restore_snapshot(msg)\n",
            ),
        ),
    ),
    # -- compaction ------------------------------------------------------------------------------
    Mutant(
        # After a compaction, obsolete versions are purged (deleted) in the background.
        "tombstone_purged_first",
        "A tombstone is purged before the versions that it hides, so a crash resurrects them.",
        fault_profiles.COMPACTION,
        (Edit(compaction, "_purge_round", "merge(*runs)", "(v for run in runs for v in run)"),),
    ),
    Mutant(
        "list_truncated_by_compaction",
        "A list that is overtaken by a compaction ends as if there were no more keys.",
        fault_profiles.COMPACTION,
        (
            Edit(
                listing,
                "read_page",
                "    reader = ",
                "    if snapshot_id < state.compacted_id:\n"
                "        return KeyPage(revision, BriefListResult([], 0, b''), remaining_bytes)\n"
                "    reader = ",
            ),
        ),
    ),
    Mutant(
        "version_depends_on_purge_progress",
        "A new version links to a compacted tombstone only if that has not been purged yet, so "
        "replicas diverge.",
        fault_profiles.COMPACTION,
        (Edit(state.State, "add_version", "previous_id <= self.compacted_id", "False"),),
    ),
    # Further mutants, from one module per feature.
    *DATA_MODEL,
    *TAKE,
    *PURGING,
    *LONG_HISTORY,
    *LOCK_QUEUES,
    *FAILOVER,
    *HEALTH,
    *WATCH_HINTS,
    *READ_CACHE,
    *WITNESSED_READS,
    *RECREATED_CLUSTER,
    *PUSHES,
    *LOST_REVISIONS,
    *RESTORE,
    *ROLLBACK,
    *SILENT_LEADER,
    *PERMISSIONS,
    *JOINING,
    *SPACE,
    *PRODUCTION,
    *PROGRESS,
    *RECIPES,
    *SCHEDULED_TASK,
    *SCHEDULE_CONTROLS,
    *DEPLOYMENTS,
    *DJANGO_TASKS,
    *BUSY_QUEUE,
    *QUEUE_LOOKUP,
    *QUEUE_OPTIONS,
    *QUEUE_OUTCOMES,
    *QUEUE_PRIORITIES,
    *BACKUP,
)

BY_NAME = {mutant.name: mutant for mutant in CATALOGUE}
