"""Mutants of each check that keeps a witnessed read from being stale."""

from dkv.client._engine.retries import RetryEngine
from dkv.client._engine.witnesses import Confirmation, Witnesses
from dkv_actors.core.raft import reads
from dkv_actors.gateway.questions import Questions
from dkv_actors.gateway.reads import ClientReads
from tests.simulation.mutants import Edit, Mutant
from tests.simulation.scenarios import test_witnessed_reads as scenarios
from tests.support.client import witness_answers as answers


def _leader_edit(old: str, new: str) -> tuple[Edit, ...]:
    return (Edit(reads, "handle_witnessed_read", old, new),)


WITNESSED_READS = (
    Mutant(
        "testimony_not_compared",
        "A client accepts any answer of a witness.",
        scenarios.read_under_random_faults,
        (Edit(Witnesses, "record_answer", "testimony != question.expected", "False"),),
    ),
    Mutant(
        "witness_not_awaited",
        "A client takes the silence of a witness for its consent.",
        scenarios.read_with_frozen_witnesses,
        (Edit(Confirmation, "is_confirmed", "not self.awaited and ", ""),),
    ),
    Mutant(
        "one_witness_suffices",
        "A client waits only for the first of two witnesses.",
        answers.answer_of_one_witness_of_two,
        (Edit(Confirmation, "is_confirmed", "not self.awaited", "len(self.awaited) < 2"),),
    ),
    Mutant(
        "error_not_held_back",
        "A client reports the error of a leader that no witness has confirmed.",
        scenarios.error_of_deposed_leader,
        (
            Edit(
                Witnesses,
                "accept",
                "if not read.is_confirmed:",
                "if not (read.is_confirmed or reply.errors):",
            ),
        ),
    ),
    Mutant(
        "anybody_answers_for_a_witness",
        "A client accepts the answer to a question from a node that it has not asked.",
        answers.answer_from_another_node,
        (Edit(Witnesses, "record_answer", "endpoint != follower.endpoint", "False"),),
    ),
    Mutant(
        "answer_reused",
        "An answer also confirms the reads that began after its question had left.",
        answers.answer_to_an_earlier_question,
        (
            Edit(
                Witnesses,
                "record_answer",
                "del read.awaited[reply.id]",
                "[each.read.awaited.clear() for each in (question, *self.questions.values())]",
            ),
        ),
    ),
    Mutant(
        "unverified_witness",
        "A client accepts an answer over a connection whose certificate it has not verified.",
        answers.answer_over_a_new_connection,
        (
            Edit(
                RetryEngine,
                "_require_authentication",
                "self.witnesses.forget_endpoint(endpoint)",
                "pass",
            ),
        ),
    ),
    Mutant(
        "witness_counted_twice",
        "The leader counts testimonies instead of voters.",
        scenarios.one_witness_twice_among_five,
        _leader_edit(
            "_testify(raft.term, voter.disk_id) in testimonies",
            "msg.testimonies.count(_testify(raft.term, voter.disk_id))",
        ),
    ),
    Mutant(
        "two_of_five_witness_a_read",
        "The leader and one witness count as a majority in any cluster size.",
        scenarios.one_witness_twice_among_five,
        _leader_edit(">= leader.follower_acks_needed", ">= 1"),
    ),
    Mutant(
        "leader_witnesses_itself",
        "The leader counts itself twice.",
        scenarios.leader_as_its_own_witness,
        _leader_edit("voter is not leader.own_progress", "True"),
    ),
    Mutant(
        "learner_witnesses",
        "The leader counts a member that does not vote.",
        scenarios.learner_as_witness,
        _leader_edit("in leader.voters", "in leader.followers"),
    ),
    Mutant(
        "removed_member_witnesses",
        "The leader trusts the client's idea of the members.",
        scenarios.removed_member_as_witness,
        _leader_edit("if follower_acks >=", "if len(testimonies) >="),
    ),
    Mutant(
        "testimony_without_term",
        "A testimony does not depend on the witness's term.",
        scenarios.witness_of_a_later_term,
        (Edit(reads, "_testify", "term.to_bytes(", "(0).to_bytes("),),
    ),
    Mutant(
        "witnessed_read_before_own_commit",
        "A new leader serves a witnessed read before committing an entry of its own term.",
        scenarios.read_at_a_new_leader,
        _leader_edit(" and leader.first_index <= raft.commit_index", ""),
    ),
    Mutant(
        "witnessed_index_shared",
        "A plain read takes the index of a witnessed one.",
        scenarios.plain_read_beside_a_witnessed_one,
        (Edit(ClientReads, "flush", "_request_index([request],", "_request_index(requests,"),),
    ),
    Mutant(
        "witnessed_read_marked_confirmed",
        "The leader tells the client that it need not wait for the witnesses that it relies on.",
        scenarios.read_under_random_faults,
        (Edit(ClientReads, "handle_read_index", "type(msg) is ReadIndexResponse", "True"),),
    ),
    Mutant(
        "rolled_back_witness",
        "A node testifies before it has ruled out that its disk was rolled back.",
        scenarios.witness_with_a_rolled_back_disk,
        (Edit(reads, "can_confirm_leader", " and role.passed_rollback_check", ""),),
    ),
    Mutant(
        "gateway_testifies",
        "The gateway answers a question with what it heard before the question arrived.",
        scenarios.question_after_a_delayed_answer,
        (
            Edit(
                Questions,
                "handle_testimony",
                "self._asked.popleft()",
                "[each for batch in self._asked for each in batch if not each.done]",
            ),
        ),
    ),
)
