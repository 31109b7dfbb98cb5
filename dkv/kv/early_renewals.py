"""Responds to committed lease renewals that wait behind a very large write.

Deleting a million keys takes longer than the TTL of many leases. Their holders would get no
response in that time, and would give up their locks. But a committed renewal is certain to succeed,
unless something earlier in the log ends its lease or changes the access rules. Its response can
thus be sent before it is applied.
"""

from contextlib import suppress

from dkv.kv.leases import NO_OWNER
from dkv.kv.response import pack_response
from dkv.kv.state import State
from dkv.kv.steps import OPERATION_US
from dkv.messages.entries import Caller, Entry, EntryKind, Request, read_batch
from dkv.messages.messages import Renewed
from dkv.protocol import ops
from dkv.protocol.errors import InvalidRequestError
from dkv.protocol.schema import Role
from dkv.protocol.txn import decode_txn


class RenewalScanner:
    """Reads ahead in the committed entries, starting with the one that is being applied.

    Args:
        state: The state, of which only the leases and access rules are read.
        node: This node's name.
        boot_id: The id of this run of the node. Only its own proposals get responses.

    Attributes:
        entry_count: The number of entries scanned so far.
    """

    def __init__(self, state: State, node: str, boot_id: int) -> None:
        self.entry_count = 0
        self._state = state
        self._proposer = (node, boot_id)
        self._revoked_leases: set[int] = set()
        self._expired_through_ms = 0
        self._may_change_rules = False

    def scan(self, entry: Entry) -> list[Renewed]:
        """Scan the next entry, and return the responses that are already certain."""
        self.entry_count += 1
        if entry.kind == EntryKind.EXPIRE:
            self._expired_through_ms = entry.cluster_time_ms
        elif entry.kind in (EntryKind.BOOTSTRAPPED, EntryKind.CONFIG_CHANGE):
            self._may_change_rules = True  # These entries set the feature level.
        if entry.kind != EntryKind.COMMANDS:
            return []
        batch = read_batch(entry.payload)
        # The first entry's renewals may have been applied already, in an earlier state.
        may_respond = (batch.node, batch.boot_id) == self._proposer and self.entry_count > 1
        messages = []
        for index, request in enumerate(batch.requests):
            ttls_ms = self._scan_request(request)
            if may_respond and not request.session and all(ttls_ms):
                response = pack_response(self._state.revision, ttls_ms)
                messages.append(Renewed(batch.number, index, response))
        return messages

    def _scan_request(self, request: Request) -> list[int]:
        """Return the TTL for each renewal that will succeed, and 0 for every other operation."""
        caller = Caller(request.author, *request.caller)
        ttls_ms = [0] * len(request.ops)
        for index, raw_op in enumerate(request.ops):
            self._state.budget.charge(OPERATION_US)
            with suppress(InvalidRequestError):
                op = self._state.validator.parse(raw_op)
                if isinstance(op, ops.Renew):
                    ttls_ms[index] = self._certain_ttl_ms(caller, op)
                else:
                    self._note_effects(op)
        return ttls_ms

    def _note_effects(self, op: ops.Operation) -> None:
        if isinstance(op, ops.Txn):
            for part in decode_txn(op.body, self._state.validator).parts():
                self._state.budget.charge(OPERATION_US)
                if isinstance(part, ops.Revoke):
                    self._revoked_leases.add(part.lease)
        elif isinstance(op, ops.Revoke):
            self._revoked_leases.add(op.lease)
        elif op.kind.role is Role.ADMIN and not isinstance(op, ops.Compact | ops.AccessTokenKey):
            self._may_change_rules = True

    def _certain_ttl_ms(self, caller: Caller, op: ops.Renew) -> int:
        state = self._state
        record = state.leases.by_id.get(op.lease)
        if record is None or self._may_change_rules or state.check_access(caller, op):
            return 0
        may_end = op.lease in self._revoked_leases or record.deadline <= self._expired_through_ms
        # Who may renew a lease without an owner depends on its keys, which any put can change.
        may_be_denied = record.owner == NO_OWNER and state.access.is_restricted(caller)
        return 0 if may_end or may_be_denied else record.ttl_ms
