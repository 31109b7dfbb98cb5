"""Helpers for tests in which one client floods a gateway while another uses it lightly.

Without certificates, every client is the user "insecure".
"""

from dkv._limits import MIB
from dkv._protocol.frames import pack_message
from dkv._protocol.schema import RawOp
from dkv_actors.core.messages.messages import Applied, FromClient, Propose
from tests.support.actors.gateway_harness import OK_RESPONSE, GatewayHarness

PUT = ("put", b"k", b"v")
LARGE_PUT = ("put", b"k", bytes(MIB))

# The ZeroMQ routing ids of the two clients' connections.
FLOODING_CLIENT = b"flood"
LIGHT_CLIENT = b"light"


def build_messages(
    *ops: RawOp,
    count: int = 1,
    client: bytes = FLOODING_CLIENT,
    user: str = "insecure",
    ttl_ms: int = 60_000,
) -> list[FromClient]:
    """Return `count` identical client messages, each of which contains all of `ops`."""
    return [FromClient(client, user, pack_message(1, ops, ttl_ms=ttl_ms))] * count


def take_proposals(harness: GatewayHarness) -> list[Propose]:
    """Clear the gateway's messages to other actors, and return the proposals among them."""
    proposals = [msg for msg in harness.actor_messages if isinstance(msg, Propose)]
    harness.actor_messages.clear()
    return proposals


def take_proposed_requests(harness: GatewayHarness) -> list[bytes]:
    """Call `take_proposals`, and return the packed requests of all the proposals."""
    return [request for proposal in take_proposals(harness) for request in proposal.requests]


def apply_proposal(harness: GatewayHarness, proposal: Propose) -> None:
    """Notify the gateway that every request in a proposal was applied successfully."""
    harness.handle(Applied(proposal.batch, (OK_RESPONSE,) * len(proposal.requests)))
