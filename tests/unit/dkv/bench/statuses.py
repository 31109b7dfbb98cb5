"""Two sample statuses of one node, from before and after a benchmark.

A node has four actors: gateway (serves clients), consensus, log and "machine" (the state machine).
A turn is one call of an actor with a batch of messages.
"""

from typing import Any

BEFORE: dict[str, Any] = {
    "node": {
        "name": "n1",
        "pid": 5,
        "cpu": {"process_us": 1_000, "event_loop_us": 500},
    },
    "gateway": {"counters": {"turns": 10}},
    "consensus": {"role": "leader", "counters": {"turns": 10}},
    "log": {"syncs": 7, "sync_us": 700, "counters": {"turns": 10, "entries": 5}},
    "machine": {"revision": 3, "counters": {"turns": 10}},
}
AFTER: dict[str, Any] = {
    "node": {
        "name": "n1",
        "pid": 5,
        "cpu": {"process_us": 3_000, "event_loop_us": 1_500},
    },
    "gateway": {"counters": {"turns": 50}},
    "consensus": {"role": "leader", "counters": {"turns": 30}},
    "log": {"syncs": 27, "sync_us": 4_700, "counters": {"turns": 30, "entries": 15}},
    "machine": {"revision": 9, "counters": {"turns": 15, "entries": 8, "commands": 100}},
}
