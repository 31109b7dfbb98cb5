"""Runs read operations on a replica, for the fuzz tests."""

from dkv._packing import pack
from dkv._protocol.schema import RawOp
from dkv_actors.core.messages.address import GATEWAY
from dkv_actors.core.messages.messages import AwaitChanges
from dkv_actors.core.messages.payloads import Caller
from dkv_actors.state_machine.job_runner import JobRunner
from dkv_actors.state_machine.watches import Watches
from tests.support.actors.replica import Replica, SteppedRead

_MAX_READ_STEPS = 1_000


def execute_read(replica: Replica, op: RawOp) -> bytes:
    """Run any read operation to completion, and return its packed response."""
    name, *_arguments = op
    if name == "watch":
        return _poll_watch(replica, op)
    stepped_read = SteppedRead(replica.state, (op,))
    for _ in range(_MAX_READ_STEPS):
        if response := stepped_read.step():
            return response
    raise AssertionError(f"the read did not finish: {op}")


def _poll_watch(replica: Replica, op: RawOp) -> bytes:
    """Return a watch's packed response without waiting for new events."""
    # Discard the changes that the state has collected for the watches of an earlier call.
    replica.state.stop_recording()
    runner = JobRunner(replica.state)
    request = AwaitChanges(
        batch=1, wait_ms=0, read=pack((op,)), caller=Caller("", "reader"), ttl_ms=60_000
    )
    Watches(runner).add(request)
    while GATEWAY not in dict(runner.outbox):
        runner.run()
    msg = dict(runner.outbox)[GATEWAY]
    return msg.responses[0]
