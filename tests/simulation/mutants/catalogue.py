"""The mutants. A new feature that keeps a promise adds the bugs that would break it."""

from dkv.cluster import address_book, peer_filter
from dkv.kv import compaction, sessions, state
from dkv.kv.apply import Applier
from dkv.kv.reads import list_keys as listing
from dkv.raft import (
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
from dkv.raft import reads as read_index
from dkv_actors.gateway import admission, pending
from dkv_actors.gateway.reads import ClientReads
from dkv_actors.log import log
from dkv_actors.state_machine import snapshot_receiver, snapshot_sender, state_machine
from dkv_actors.state_machine.commit_scheduler import CommitScheduler
from dkv_actors.state_machine.entry_queue import EntryQueue
from dkv_actors.storage import start_checks
from tests.simulation.mutants import Edit, Mutant
from tests.simulation.mutants import profiles as to
from tests.simulation.mutants.data_model import DATA_MODEL, EXPIRY_FORGOTTEN
from tests.simulation.mutants.health import HEALTH
from tests.simulation.mutants.joining import JOINING
from tests.simulation.mutants.lost_revisions import LOST_REVISIONS
from tests.simulation.mutants.made_anew import MADE_ANEW
from tests.simulation.mutants.rights import RIGHTS
from tests.simulation.mutants.space import SPACE
from tests.simulation.scenarios import test_reads

_NOBODY_REMEMBERS = (
    Edit(core.Raft, "sync_progress", "self.acknowledged.get(disk_id)", "0"),
    Edit(
        handlers, "receive", "raft.detect_data_loss(raft.acknowledged.get(raft.disk_id))", "False"
    ),
)

CATALOGUE = (
    # -- promises and the disk -------------------------------------------------------------------
    Mutant(
        "ack_before_fsync",
        "The log sends what is sealed in a Write before its transaction is durable (§5, thesis "
        "10.2.1).",
        to.CRASHES,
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
        to.DUELS,
        (Edit(log.Log, "_write", "voted_for=msg.voted_for", "voted_for=0"),),
    ),
    Mutant(
        "vote_before_its_watermark",
        "A vote leaves the node before the watermark has it: a log rolled back votes again.",
        to.DUELS,
        (Edit(log.Log, "_handle_batch", "self._has_new_term_or_vote() or ", ""),),
    ),
    Mutant(
        "vote_request_unsealed",
        "A candidate asks for votes before its own term and vote are on disk.",
        to.DUELS,
        (
            Edit(
                election,
                "campaign",
                "    requests = [(peer, candidate.request) for peer in _other_voters(raft)]\n",
                "    requests = []\n"
                "    for peer in _other_voters(raft):\n        raft.send(peer, candidate.request)\n",
            ),
        ),
    ),
    Mutant(
        "empty_append_unsealed",
        "Consensus itself acknowledges an AppendEntries without entries, although earlier entries are "
        "still being synced.",
        to.SYNCS,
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
        "saved_of_a_replaced_write",
        "A Write's confirmation counts for the entries that have replaced its entries since (the "
        "ABA race of asynchronous storage).",
        to.SYNCS,
        (Edit(core.Raft, "truncate", "self.log_writer.invalidate_after(index - 1)", "pass"),),
    ),
    Mutant(
        "applied_before_saved",
        "The state machine receives committed entries that this node's own log has not saved.",
        to.SYNCS,
        (Edit(turn, "finish", "raft.applicable_index", "raft.commit_index"),),
    ),
    Mutant(
        "watermark_ignored",
        "A log with less than its watermark says is accepted: acknowledged entries are gone. This "
        "shows only if members do not remember each other's disks, because they would notice.",
        to.HARM,
        (
            Edit(
                start_checks,
                "_read_log",
                "if reader.last.index < watermark.index:",
                "if False:",
            ),
            *_NOBODY_REMEMBERS,
        ),
    ),
    Mutant(
        "damaged_row_accepted",
        "The checksum chain is not verified: a flipped bit in the log is applied and sent on.",
        to.HARM,
        (Edit(start_checks._LogReader, "read", "or not is_intact(entry, self.last.checksum)", ""),),
    ),
    Mutant(
        "damaged_last_row_cut",
        "A damaged last row is taken for a torn write and cut off, although it was acknowledged.",
        to.HARM,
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
        "applied_index_apart",
        "The applied index is committed one transaction later than the state: entries are applied "
        "again after a crash.",
        to.CRASHES,
        (
            Edit(
                state.State,
                "commit",
                "    self._committed_meta = self.meta()\n    self.store.commit(self._committed_meta, updates, deleted_ids)\n",
                "    before = self._committed_meta\n    self._committed_meta = self.meta()\n"
                "    self.store.commit(before, updates, deleted_ids)\n",
            ),
        ),
    ),
    Mutant(
        "durable_before_it_is",
        "The state machine reports a commit as durable while it goes on: the log deletes entries "
        "that state.db then lacks after a crash.",
        to.KEPT_SHORT,
        (Edit(CommitScheduler, "poll", "not state.store.poll_commit(wait=wait)", "False"),),
    ),
    Mutant(
        "applying_over_a_rollback",
        "A failed statement rolls back the open transaction, and the state machine continues.",
        to.FULL,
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
        "One member too few is a majority: two of four, one of three (§5.2, §5.3).",
        to.WIDE,
        (Edit(quorum, "majority", "size // 2 + 1", "max(size // 2, 1)"),),
    ),
    Mutant(
        "two_votes_a_term",
        "A follower votes for every candidate, even if it has voted in this term (§5.2).",
        to.DUELS,
        (
            Edit(
                election,
                "handle_request_vote",
                "raft.voted_for in (NO_VOTE, sender.disk_id)",
                "True",
            ),
        ),
    ),
    Mutant(
        "vote_for_a_shorter_log",
        "A vote goes to a candidate whose log lacks entries that this node may have acknowledged "
        "(§5.4.1).",
        to.WIDE,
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
        "A member is only its name: an emptied disk votes and acknowledges as if it were the old.",
        to.WIPES,
        (
            Edit(
                configuration.Configuration,
                "is_voter",
                "not self.is_formed or record.disk_id == disk_id",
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
        "A majority founds the cluster instead of all: an emptied disk helps to found another.",
        to.FOUNDING,
        (
            Edit(
                configuration.Configuration,
                "votes_needed",
                "majority(size) if self.is_formed else size",
                "majority(size)",
            ),
        ),
    ),
    # -- the log and its copies ------------------------------------------------------------------
    Mutant(
        "stale_append_truncates",
        "An AppendEntries that is old, repeated or shorter than the log cuts off later entries (§5.3).",
        to.LATE,
        (
            Edit(
                follower,
                "_append_new_entries",
                "    return truncate_from\n",
                "    if not raft.log_writer.unwritten and msg.entries and index < tail.last.index:\n"
                "        truncate_from = index + 1\n        raft.truncate(truncate_from)\n"
                "    return truncate_from\n",
            ),
        ),
    ),
    Mutant(
        "commit_of_old_terms",
        "A leader commits entries of older terms by counting replicas (Figure 8, §5.4.2).",
        to.FIGURE_8,
        (Edit(commit, "_maybe_commit", "index < leader.first_index or ", ""),),
    ),
    Mutant(
        "commit_beyond_the_append",
        "A follower commits up to the index in an AppendEntries, beyond what Appends of this term have "
        "verified (§5.3). It shows with a leader that probes further back than dkv's, as it may.",
        to.SMALL,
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
        "commit_tick_unbounded",
        "A follower commits up to the index in a Commit or heartbeat, whatever entry it has there.",
        to.JUNK,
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
        "commit_told_before_it_is_one",
        "The member with waiting clients is told the end of the leader's log as the commit index, "
        "not what a majority has.",
        to.SYNCS,
        (
            Edit(
                replication,
                "_send_updates",
                "Commit(term=raft.term, commit_index=raft.commit_index)",
                "Commit(term=raft.term, commit_index=raft.tail.last.index)",
            ),
        ),
    ),
    Mutant(
        "old_acknowledgements_count",
        "An acknowledgement of an older term counts in this one, though its entries may be gone.",
        to.RETURNS,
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
        "match_falls",
        "A late acknowledgement lowers a member's match index.",
        to.LATE,
        (Edit(progress.Progress, "record_ack", "max(self.match_index, index)", "index"),),
    ),
    Mutant(
        "leader_counts_itself_early",
        "A leader counts its own entries before its own disk has them (thesis 10.2.1).",
        to.CRASHES,
        (
            Edit(
                replication,
                "replicate",
                "    is_flush_due =",
                "    if leader.own_progress is not None:\n"
                "        leader.own_progress.record_ack(raft.disk_id, raft.tail.last.index)\n"
                "    is_flush_due =",
            ),
        ),
    ),
    # -- reads -----------------------------------------------------------------------------------
    Mutant(
        "read_before_own_commit",
        "A new leader answers reads before an entry of its own term is committed (thesis 6.4).",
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
        "read_without_a_round",
        "A leader answers reads at once, without checking that it still leads.",
        to.READS,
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
        "read_joins_the_round_under_way",
        "A read is confirmed by a round of heartbeats that began before the read.",
        to.SLUMBER,
        (Edit(read_index, "handle_read_index", "leader.round + 1", "leader.round"),),
    ),
    Mutant(
        "learner_confirms_its_read",
        "A learner that relays a read makes a majority with the leader.",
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
        "A new leader answers a relayed read before an entry of its own term is committed.",
        test_reads.read_relayed_to_a_new_leader,
        (Edit(read_index, "handle_read_index", " and index <= raft.commit_index", ""),),
    ),
    Mutant(
        "two_of_five_confirm_a_read",
        "The leader and the sender of a relayed read are taken for a majority of any cluster.",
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
        "An answer to an earlier round of heartbeats confirms the latest (etcd #20418).",
        to.READS,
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
        "A read is answered before the state machine has applied the confirmed index.",
        to.LATE,
        (Edit(ClientReads, "handle_read_index", "requests, msg.index)", "requests, 0)"),),
    ),
    Mutant(
        "early_answer_unconfirmed",
        "A leader sends the answer that it has read early before its round has confirmed it.",
        to.READS,
        (Edit(ClientReads, "_execute_speculatively", "read_index=None", "read_index=0"),),
    ),
    Mutant(
        "early_answer_too_old",
        "An answer that was read early is sent although its state lacked the confirmed index.",
        to.SLOW_READS,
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
        "early_answer_outlives_refusal",
        "A leader that has lost its office sends the answer that it has read early.",
        to.READS,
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
        to.SLOW_READS,
        (
            Edit(
                ClientReads,
                "flush",
                "    number = self._tracker.add_sent_batch(",
                "    if earlier := self._tracker.batches.get(getattr(self, 'last', 0)):\n"
                "        earlier.requests += requests\n"
                "        self._executions.pop(self.last, None)\n"
                "        self._linearizable_reads = []\n"
                "        return\n"
                "    number = self.last = self._tracker.add_sent_batch(",
            ),
        ),
    ),
    # -- clients ---------------------------------------------------------------------------------
    Mutant(
        "answers_not_durable",
        "The answers that sessions remember are not committed with the state: a retry after a "
        "restart executes again.",
        to.RETRIES,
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
        "After a restart the state machine does not know the existing keys: what was written "
        "before is absent, and an expected revision of it fails.",
        to.CRASHES,
        (
            Edit(
                state_machine.StateMachine,
                "_load_state",
                "check_store(state.store, state.keys)",
                "check_store(state.store, type(state.keys)())",
            ),
        ),
    ),
    Mutant(
        "last_answer_only",
        "A session remembers only its last message: a retry of an earlier one executes again.",
        to.RETRIES,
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
        "single_writes_remembered",
        "A session remembers only messages of one write: a retry of several executes again.",
        to.RETRIES,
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
        "refusal_ends_the_message",
        "A refused write keeps those after it in the same message from being executed.",
        to.RETRIES,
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
        "A message is executed although an executed one has some of its sequences.",
        to.RETRIES,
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
        "other_writes_taken_for_a_retry",
        "Other writes with the same sequences get the answer of those that were executed.",
        to.RETRIES,
        (
            Edit(
                sessions.Session, "deduplicate", " and is_same_digest(response.digest, digest)", ""
            ),
        ),
    ),
    Mutant(
        "answer_given_to_other_writes",
        "A gateway gives an answer to every waiting message with that first sequence.",
        to.RETRIES,
        (
            Edit(
                pending.PendingRequest,
                "__init__",
                "message.first, digest)",
                "message.first, len(raw_ops))",
            ),
        ),
    ),
    Mutant(
        "rights_only_for_known_operations",
        "A message with a session goes into the log unchecked if none of its operations is known.",
        to.INTRUDERS,
        (
            Edit(
                admission.Admission,
                "_admit_session_writes",
                "_check_role(principal, _SESSION_USE)",
                "",
            ),
            Edit(
                admission.Admission,
                "_admit_session_writes",
                "self.validator.check(message.ops[0])",
                "return PendingRequest(reply_to, principal, message, ops.Put.kind, "
                "message.ops, None, _DEFAULT_FLAGS, now_us)",
            ),
        ),
    ),
    Mutant(
        "answers_in_another_order",
        "The answers to a message are not in the order of its operations.",
        to.RETRIES,
        (Edit(Applier, "_execute", "state.revision, results,", "state.revision, results[::-1],"),),
    ),
    Mutant(
        "expired_session_executes",
        "A command of an expired session is executed as if it were a first attempt.",
        to.EXPIRY,
        (
            Edit(
                sessions.Sessions,
                "use",
                "        return Code.SESSION_LOST\n",
                "        session = self._sessions[session_id] = Session(owner, cluster_time_ms)\n"
                "        self._ids_by_owner.setdefault(owner, set()).add(session_id)\n",
            ),
        ),
    ),
    Mutant(
        "time_written_once",
        "A leader writes the cluster time only once: if that entry is lost with its term, no "
        "session expires any more.",
        to.IDLE_SESSIONS,
        (EXPIRY_FORGOTTEN,),
    ),
    Mutant(
        "origin_without_boot",
        "Results for an earlier run of a node are taken for results of this run's batches.",
        to.RESTARTS,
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
        "refused_after_a_relay",
        "A relayed command without an answer is refused as if it had surely not been applied.",
        to.RETRIES,
        (
            Edit(
                pending.PendingRequest,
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
        to.TWO_ADDS,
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
        to.AT_ONCE,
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
        to.CHURN,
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
        to.OUSTED,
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
        to.KEPT,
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
        to.THIEVES,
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
        "strangers_may_be_newer",
        "Any sender that knows the cluster's formation may be a member that is still unknown here.",
        to.THIEVES,
        (
            Edit(
                peer_filter.SenderClassifier,
                "classify",
                "    if not disk_ids:\n        return SenderStatus.UNKNOWN\n",
                "    if not disk_ids and envelope.bootstrap_checksum == raft.config.initial_config_checksum:\n"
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
        "removed_leader_is_new",
        "A node whose log removes it takes itself for a newcomer, which knows no disks yet.",
        to.COPIED_KEY,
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
        "nobody_is_introduced",
        "A member does not pass on its later configuration: a node that was away does not know "
        "the new leader, and stays out.",
        to.SUCCESSION,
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
        "A disk that was put back is recognized only by the leader of the term in which it had "
        "acknowledged the lost entries.",
        to.ROLLED_BACK,
        _NOBODY_REMEMBERS,
    ),
    Mutant(
        "acknowledged_indexes_forgotten",
        "What a node remembers of other disks is lost at a restart.",
        to.ROLLED_BACK,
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
        "disk_told_by_its_leader_alone",
        "Candidates and voters do not tell each other what they remember of disks.",
        to.FORGETFUL,
        (Edit(handlers, "receive", "_has_acks(msg)", "isinstance(msg, Heartbeat)"),),
    ),
    # -- snapshots -------------------------------------------------------------------------------
    Mutant(
        "snapshot_without_sessions",
        "A snapshot has no sessions, and neither sender nor receiver notices: a retry is executed "
        "again, or gets another answer than on other nodes.",
        to.BEHIND,
        (
            Edit(
                snapshot_sender.SnapshotSender,
                "read_chunk",
                "records =  state.records.packed()",
                "records =  []",
            ),
            Edit(
                snapshot_receiver.SnapshotReceiver,
                "_verify_complete",
                "    records = Records",
                "    meta = meta._replace(record_sum=0)\n    records = Records",
            ),
        ),
    ),
    Mutant(
        "state_installed_log_as_it_was",
        "Consensus keeps its old log although state.db was replaced by a snapshot.",
        to.BEHIND,
        (
            Edit(
                snapshots,
                "handle_installed",
                "    raft.restore_snapshot(msg)\n",
                "    is_in_range = raft.tail.base.index <= msg.index <= raft.tail.last.index\n"
                "    if not is_in_range or raft.tail.term_at(msg.index) != msg.term:\n"
                "        return\n"
                "    raft.restore_snapshot(msg)\n",
            ),
        ),
    ),
    # -- compaction ------------------------------------------------------------------------------
    Mutant(
        "deletion_goes_first",
        "A deletion is removed before the versions that it hides: a crash in between revives them.",
        to.HISTORY,
        (Edit(compaction, "_purge_round", ", reverse=True", ""),),
    ),
    Mutant(
        "list_ends_short",
        "A list that is overtaken by a compaction ends as if there were no more keys.",
        to.HISTORY,
        (
            Edit(
                listing,
                "read_page",
                "    yield_at_us = _begin_step(state, snapshot_id)\n    items",
                "    yield_at_us, end = 0, end if snapshot_id >= state.compacted_id else start + bytes(1)\n"
                "    _begin_step = lambda state, _row: state.budget.spent_us + STEP_US\n    items",
            ),
        ),
    ),
    Mutant(
        "progress_of_deletion_is_written",
        "A put to a deleted key refers to that deletion if it still exists, and to nothing if it "
        "is already removed: replicas differ.",
        to.HISTORY,
        (Edit(state.State, "add_version", "previous_id <= self.compacted_id", "False"),),
    ),
    Mutant(
        "compacted_before_it_is_done",
        "Compaction saves its progress before it has deleted the versions: after a crash the rest "
        "stays for ever.",
        to.HISTORY,
        (
            Edit(
                compaction,
                "_purge_round",
                "    stack = ",
                "    state.purged_id = garbage.last_scanned_id\n    stack = ",
            ),
        ),
    ),
    *DATA_MODEL,
    *HEALTH,
    *MADE_ANEW,
    *LOST_REVISIONS,
    *RIGHTS,
    *JOINING,
    *SPACE,
)

BY_NAME = {mutant.name: mutant for mutant in CATALOGUE}
