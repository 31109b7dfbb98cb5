"""Sends admin requests to the leader, such as changes of the membership, and reads its answers.

The gateway sends a change once. It sends it again only after a definite refusal for a passing
reason, because a change may have been made although its answer was lost.
"""

from collections.abc import Callable
from typing import Any

from dkv.cluster.admin_requests import AdminRequest, pack_request
from dkv.errors import Code, Misconfigured
from dkv.ids import parse_address
from dkv.kv.response import pack_response
from dkv.limits import MS, NEVER_US
from dkv.messages.address import Local
from dkv.messages.messages import AdminCall, AdminResponse
from dkv.packing import unpack
from dkv.protocol.errors import InvalidRequestError
from dkv.protocol.ops import named_arguments
from dkv_actors.gateway.answers import Answers
from dkv_actors.gateway.pending import (
    HOLD_US,
    PendingBatch,
    PendingRequest,
    PendingRequests,
    code_of_leader,
)
from dkv_actors.gateway.turn import Turn

_ADDRESSES = ("peer_address", "client_address")
_UNREADABLE = "the leader's answer cannot be read"
_PASSING = frozenset((Code.NO_LEADER, Code.NOT_LEADER, Code.CHANGE_PENDING))
# Reads the key in a member's certificate: its text, the member's name, Unix seconds.
KeyReader = Callable[[bytes, str, int], bytes]


class LeaderRequests:
    """`begin` takes a request that is not open, and gives it to `add` or refuses it."""

    def __init__(
        self,
        turn: Turn,
        pending_requests: PendingRequests,
        answers: Answers,
        read_key: KeyReader,
        begin: Callable[[PendingRequest], None],
    ) -> None:
        self._turn = turn
        self._pending_requests = pending_requests
        self._answers = answers
        self._read_key = read_key
        self._begin = begin

    def add(self, pending: PendingRequest) -> None:
        """Send a request to the leader, through this node's consensus actor."""
        self._pending_requests.open(pending)
        try:
            question = self._question(pending)
        except InvalidRequestError as error:
            self._answers.fail(pending, error.code, error.message)
            return
        # What changes nothing is asked again if the leader changes, because it may be lost.
        retry_us = NEVER_US if pending.operation.is_mutation else pending.deadline_us
        number = self._pending_requests.hold(self, [pending], retry_us)
        pending.posted += 1
        ttl_ms = max((pending.deadline_us - self._turn.now.us) // MS, 1)
        self._turn.out.append((Local.CONSENSUS, AdminCall(number, ttl_ms, 0, question)))

    def _question(self, pending: PendingRequest) -> bytes:
        """Pack a client's admin request. Raises `InvalidRequestError` if a certificate or an address in it is
        not valid: once committed, every member must be able to read it."""
        name = pending.operation.name
        principal = pending.principal
        fields = _with_addresses(named_arguments(pending.op))
        key = principal.key if principal.is_node else b""
        certificate = principal.certificate
        if name == "member_update" and fields["certificate"]:
            certificate = fields["certificate"]
            key = self._read_key(certificate, fields["name"], self._turn.now.wall_ms // 1_000)
        return pack_request(AdminRequest(name, fields, principal.name, key, certificate))

    def retry(self, number: int, _batch: PendingBatch, waiting: list[PendingRequest]) -> None:
        """Begin anew, because the client's certificate may have been revoked meanwhile."""
        self._pending_requests.remove(number)
        for pending in waiting:
            self._pending_requests.close(pending)
            pending.done = pending.is_confirmed = False
            self._begin(pending)

    def refused(self, batch: PendingBatch, code: Code, message: str = "") -> None:
        """Ask again in a moment."""
        (pending,) = batch.members
        pending.refused += 1
        pending.refused_code = code
        pending.refused_words = message
        self._pending_requests.hold(self, [pending], self._turn.now.us + HOLD_US)

    def answered(self, msg: AdminResponse) -> None:
        """Pass the answer on. If it cannot be read, perhaps because it is of a newer version, the
        outcome is unknown."""
        batch = self._pending_requests.remove(msg.batch, self)
        if batch is None:
            return
        (pending,) = batch.members
        try:
            answer = unpack(msg.result)
            packed = pack_response(0, (answer,))
        except ValueError:  # no msgpack, or nested too deeply to be packed again
            answer = None
            packed = b""
        code = code_of_leader(msg.code)
        message = answer if isinstance(answer, str) else ""
        if msg.code == Code.OK and isinstance(answer, dict):
            self._answers.answer(pending, packed)
        elif msg.code == Code.OK:
            self._answers.fail(pending, Code.TIMEOUT, _UNREADABLE, "unknown")
        elif msg.applied != "no":
            self._answers.fail(pending, code, message, "unknown")
        elif code in _PASSING:
            self.refused(batch, code, message)
        else:
            self._answers.fail(pending, code, message)


def _with_addresses(fields: dict[str, Any]) -> dict[str, Any]:
    """The fields, with each address in its normal form."""
    given = {name: fields[name] for name in _ADDRESSES if fields.get(name)}
    try:
        return fields | {name: str(parse_address(a, f"`{name}`")) for name, a in given.items()}
    except Misconfigured as error:
        raise InvalidRequestError(Code.BAD_REQUEST, str(error)) from error
