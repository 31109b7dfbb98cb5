"""Mutants of pushed watch events: several responses to one request, limited by a credit.

Each mutant is a deliberate bug: a name, a description, the simulation that must detect it, and
edits of the form (module or class, function, old source, new source).
"""

from dkv.client.watch_stream import WatchStream
from dkv.kv.reads.watch_poll import WatchPoll
from tests.simulation.mutants import Edit, Mutant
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
)
