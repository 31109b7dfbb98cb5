"""Corrects what the gateway of a member with dkv 0.3 or older has forwarded to the leader.

Such a gateway checks no rights if a request has only unknown operations, and says that invalid
operations need no space. From feature level 3 on no member has such a gateway.
"""

from dkv.letters.entries import Request, pack_request
from dkv.letters.messages import Propose
from dkv.packing import unpack
from dkv.wire.checking import Checker
from dkv.wire.operations import Malformed
from dkv.wire.writes import UNKNOWN, name_of, traits_of_writes


def corrected(proposal: Propose, newest: Checker) -> Propose | None:
    """Return the proposal as this version's gateway would have made it, or None if it has only
    requests that nobody has checked. `newest` checks by the highest feature level.

    Such a request among others keeps its place, because answers go by place. It loses its session
    and all that the sender wrote."""
    if proposal.grows:
        return proposal  # unchecked requests are never in such a batch
    requests = []
    grows = is_wanted = False
    for packed in proposal.requests:
        try:
            request = Request(*unpack(packed, use_list=False))
            if {*map(name_of, request.ops)} == {UNKNOWN}:
                packed = pack_request(request.author, 0, 0, 0, ((UNKNOWN,),) * len(request.ops))
            else:
                is_wanted = True
                grows |= traits_of_writes(request.ops, newest).grows
        except Malformed:
            grows = True
        except (ValueError, TypeError, LookupError):  # no gateway makes this
            return None
        requests.append(packed)
    return proposal._replace(grows=grows, requests=tuple(requests)) if is_wanted else None
