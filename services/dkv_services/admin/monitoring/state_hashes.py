"""Compares the state hashes of all nodes at one log index, while the cluster keeps serving.

One node picks an index that it has applied, and every node then reports its hash at that index.
The read is linearizable, so a lagging node catches up first. Nodes retain only recent hashes, so
under a heavy write load the comparison may have to be retried at a newer index.
"""

from collections.abc import Sequence
from typing import Any, Literal, NamedTuple

from dkv._errors import Code
from dkv._protocol import ops
from dkv._protocol.results import HashResult
from dkv.client import AsyncClient, RequestError
from dkv_services.admin.monitoring.node_set import discover_nodes, query_nodes
from dkv_services.tool_errors import UnhealthyError, UnreachableError

_MAX_ATTEMPTS = 5


class NodeHash(NamedTuple):
    """One node's state hash.

    Attributes:
        name: The node's name, or "" if it is unknown.
        address: The node's client address.
        log_index: The index at which the hash was taken, or None if the request failed.
        state_hash: The hash, or None if the request failed.
        error: Why the request failed, or "".
    """

    name: str
    address: str
    log_index: int | None = None
    state_hash: str | None = None
    error: str = ""

    @property
    def label(self) -> str:
        """The name, or the address if the name is unknown."""
        return self.name or self.address


async def collect_hashes(options: dict[str, Any]) -> list[NodeHash]:
    """Fetch the state hash of every node at the same log index.

    Args:
        options: Keyword arguments for `AsyncClient`.

    Returns:
        One record per node, sorted by name.

    Raises:
        RequestError: No node could serve a linearizable read.
    """
    names = await discover_nodes(options)
    for _ in range(_MAX_ATTEMPTS):
        async with AsyncClient(**options) as kv:
            index = HashResult.from_wire((await kv.execute(ops.Hash())).result).index
        responses = await _query_hashes(options, list(names), index)
        errors = [response for response in responses.values() if isinstance(response, RequestError)]
        if all(error.code is not Code.COMPACTED for error in errors):
            break
    nodes = []
    for address, response in responses.items():
        if isinstance(response, RequestError):
            nodes.append(NodeHash(names[address], address, error=str(response)))
        else:
            nodes.append(NodeHash(names[address], address, index, response))
    return sorted(nodes, key=lambda node: (node.name, node.address))


async def _query_hashes(
    options: dict[str, Any], addresses: list[str], index: int
) -> dict[str, str | RequestError]:
    async def fetch_hash(kv: AsyncClient) -> str:
        return HashResult.from_wire((await kv.execute(ops.Hash(index))).result).hash

    return await query_nodes(options, addresses, fetch_hash)


def compare_with_majority(
    node: NodeHash, nodes: Sequence[NodeHash]
) -> Literal["equal", "differs", "unknown"]:
    """Compare a node's hash with the majority of the `nodes` that responded.

    If no hash has a majority, every node differs. "unknown" means that the request failed.
    """
    if node.state_hash is None:
        return "unknown"
    hashes = [other.state_hash for other in nodes if other.state_hash is not None]
    return "equal" if hashes.count(node.state_hash) > len(hashes) // 2 else "differs"


def require_agreement(nodes: Sequence[NodeHash]) -> None:
    """Check that all nodes reported the same hash.

    Raises:
        UnhealthyError: The hashes differ.
        UnreachableError: The reported hashes agree, but some are missing.
    """
    diverged = [node.label for node in nodes if compare_with_majority(node, nodes) == "differs"]
    missing = sum(node.state_hash is None for node in nodes)
    if diverged:
        names = ", ".join(diverged)
        message = f"hash mismatch: the data on {names} differs from the majority"
        if len(diverged) == len(nodes) - missing:
            message = (
                f"hash mismatch: {names} have different data, and no majority agrees on a hash"
            )
        raise UnhealthyError(f"{message}; see docs/operations/runbooks.md#dkvreplicasdiverged")
    if missing:
        raise UnreachableError(
            f"{missing} of {len(nodes)} nodes did not return a hash, so the check is incomplete"
        )
