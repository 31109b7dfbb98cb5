"""Executes `get` operations at the current revision.

A request may contain many operations, and must not hold up other requests. Execution therefore
stops when it has used up its share of `state.budget`.
"""

from collections.abc import Sequence

from msgspec.structs import astuple

from dkv._errors import Code
from dkv._protocol.ops import Get
from dkv_actors.core.kv.key_index import is_live, latest_id
from dkv_actors.core.kv.response import OperationFailure, pack_get_response
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.version import version_bytes
from dkv_actors.core.limits import MAX_DETAILED_ERRORS
from dkv_actors.core.messages.payloads import Caller

# Producing this many response bytes is charged as one microsecond. Reads may use 10 ms per event
# loop iteration, so one iteration produces about 1 MiB of responses at most.
RESPONSE_BYTES_PER_US = 100
# The CPU time for a denied operation, most of which goes into building the error for the client.
_DENIAL_US = 20


def get(state: State, ops: Sequence[Get], caller: Caller, limit_us: int) -> tuple[bytes, int]:
    """Execute as many `get` operations as the work budget allows, but at least one.

    Args:
        state: The state to read.
        ops: The operations of one request.
        caller: The sender of the request.
        limit_us: The value of `state.budget.spent_us` at which to stop.

    Returns:
        The serialized response, and how many operations at the end of `ops` were not executed.
    """
    budget = state.budget
    results: list[object] = []
    errors: list[OperationFailure] = []
    for op in ops:
        if denial := state.access.check(caller, op):
            # Only the first errors get a message, which bounds the size of the response.
            message = denial.message() if len(errors) < MAX_DETAILED_ERRORS else ""
            errors.append(OperationFailure(len(results), Code.DENIED, message=message))
            budget.charge(_DENIAL_US + len(message) // 4)
            results.append(None)
        elif is_live(latest := state.key_index.get(op.key)):
            version = state.cache.get(latest_id(latest))
            results.append(astuple(version.to_item())[1:])
            budget.charge(1 + version_bytes(version) // RESPONSE_BYTES_PER_US)
        else:
            results.append(None)
            budget.charge(1)
        if budget.spent_us >= limit_us:
            break
    return pack_get_response(state.revision, results, errors), len(ops) - len(results)
