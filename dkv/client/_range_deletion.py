"""Deletes a range of any size, in batches.

Every batch is the same operation: it deletes the first keys that remain in the range. So batches
can be in flight together, and their order does not matter.
"""

from dkv._errors import Rejected, RequestError, after_change
from dkv._limits import MAX_IMPLICIT_KEYS, MAX_RANGE_DELETE_KEYS
from dkv._protocol import ops
from dkv._protocol.results import DeleteRangeResult
from dkv.client import _txn as txn
from dkv.client._procedure import Procedure

# This many batches fit into one log entry, and so share its round trip and its sync. A node would
# defer any more to later entries.
_BATCHES_IN_FLIGHT = MAX_IMPLICIT_KEYS // MAX_RANGE_DELETE_KEYS


def delete_in_batches(op: ops.DeleteRange) -> Procedure[int]:
    """Repeat a deletion until a batch leaves its range empty, and return the number of keys.

    Raises:
        Uncertain: A batch has failed after others have deleted keys. The message counts the keys
            of all batches that have succeeded.
    """
    request = txn.execute(op)
    requests = [request]  # Most ranges need only one batch.
    total = 0
    while True:
        try:
            outcomes = yield requests
        except KeyboardInterrupt as interrupt:
            progress = f"deleted at least {total:,} of the keys"
            interrupt.add_note(progress if total else "some keys may have been deleted")
            raise
        errors = [outcome for outcome in outcomes if isinstance(outcome, RequestError)]
        batches = [
            DeleteRangeResult.from_wire(outcome.result)
            for outcome in outcomes
            if not isinstance(outcome, RequestError)
        ]
        total += sum(batch.deleted for batch in batches)
        if errors:
            # A rejection must not hide that another batch may have been applied.
            error = min(errors, key=lambda error: isinstance(error, Rejected))
            count = f"{total:,}" if isinstance(error, Rejected) else f"at least {total:,}"
            with after_change(f"deleting {count} of the keys" if total else ""):
                raise error
        if not all(batch.more for batch in batches):
            return total
        requests = [request] * _BATCHES_IN_FLIGHT
