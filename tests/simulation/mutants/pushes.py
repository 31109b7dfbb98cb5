"""Mutants of pushed watch events: several responses to one request, limited by a credit."""

from dkv.client._watch_stream import WatchStream
from dkv_actors.core.kv.reads.watch_poll import WatchPoll
from dkv_actors.state_machine.watches import Watches, _Poll
from tests.simulation.mutants import Edit, Mutant
from tests.simulation.scenarios.test_shared_pushes import check_sharing_changes_no_response
from tests.simulation.scenarios.test_watch_pushes import check_credit_bounds_pushes
from tests.support.simulator import fault_profiles

PUSHES = (
    Mutant(
        "lost_push_goes_unnoticed",
        "A client does not check where a response begins, so it skips the events of a lost push.",
        fault_profiles.WATCHES,
        (
            Edit(
                WatchStream,
                "_deliver_if_consecutive",
                "result.start_cursor != self._cursor",
                "False",
            ),
        ),
    ),
    Mutant(
        "pushes_ignore_the_credit",
        "A node keeps pushing events to an application that has stopped reading them.",
        check_credit_bounds_pushes,
        (Edit(WatchPoll, "spend_credit", "self._credit >= 0", "True"),),
    ),
    Mutant(
        "shared_push_ignores_the_caller",
        "A revoked certificate gets the events of another certificate with the same name.",
        check_sharing_changes_no_response,
        (Edit(_Poll, "can_share_push", "self.caller == authorized.caller", "True"),),
    ),
    Mutant(
        "shared_push_ignores_the_position",
        "A poll gets the push of one that started at another revision.",
        check_sharing_changes_no_response,
        (
            Edit(
                WatchPoll,
                "expects_same_response",
                "self._reported_cursor == other._reported_cursor",
                "True",
            ),
        ),
    ),
    Mutant(
        "shared_push_ignores_the_options",
        "A poll gets the push of one with another filter.",
        check_sharing_changes_no_response,
        (Edit(WatchPoll, "expects_same_response", "_query(self.op) == _query(other.op)", "True"),),
    ),
    Mutant(
        "shared_push_ignores_the_credit",
        "A poll shares pushes after its credit is used up.",
        check_sharing_changes_no_response,
        (Edit(Watches, "_push", "other.spend_credit(events)", "True"),),
    ),
    Mutant(
        "shared_push_ignores_the_wait",
        "A poll shares pushes after its wait has expired.",
        check_sharing_changes_no_response,
        (Edit(_Poll, "can_share_push", "now_us < self.wait_until_us", "True"),),
    ),
)
