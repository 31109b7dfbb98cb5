"""Follow a cluster's Raft log as it is applied, for `dkvctl tail`.

Every node is long-polled for the entries after the last one that was reported. Applied entries are
identical on all nodes, so the first response wins, and a slow or failed node causes no gap.
"""

import asyncio
from collections.abc import Iterator
from typing import Any, NamedTuple, Protocol

from dkv._errors import Code
from dkv._protocol import ops
from dkv._protocol.results import CommandSummary, EntrySummary, HashResult, TailResult
from dkv.client import AsyncClient, Denied, RequestError, Unavailable
from dkv_services.admin.monitoring.node_set import NodeSet, query_nodes, select_nodes

_TIMEOUT_S = 2.5
# A pause between polls makes a busy node send fewer, larger responses.
_POLL_INTERVAL_S = 0.05
_INITIAL_BACKOFF_S = 0.5
_MAX_BACKOFF_S = 5.0
# The first log entry creates the cluster, and contains no client command.
_GENESIS_INDEX = 1


class AppliedCommand(NamedTuple):
    """One line of the tail.

    Attributes:
        node: The node that reported the entry first.
        entry: The log entry.
        command: One of the entry's commands, or None if it has none.
    """

    node: str
    entry: EntrySummary
    command: CommandSummary | None


class IndexRange(NamedTuple):
    """An inclusive range of log indexes."""

    first: int
    last: int


class TailListener(Protocol):
    """Receives the merged log."""

    def on_commands(self, commands: list[AppliedCommand]) -> None:
        """Handle newly applied commands, in log order."""

    def on_event(self, kind: str, message: str, **details: str | int) -> None:
        """Handle a change of leader, membership or reachability, or a gap in the log."""


def apply_latency_us(entry: EntrySummary) -> int | None:
    """Return the time from proposing an entry to applying it. Clock skew affects the result."""
    if entry.received_at_ms is None or entry.applied_us is None:
        return None
    return max(entry.received_at_ms - entry.timestamp_ms, 0) * 1_000 + entry.applied_us


async def was_rolled_back(client: AsyncClient, page: TailResult, applied_index: int) -> bool:
    """Return whether the cluster has lost an entry, because its data was replaced by older copies.

    Args:
        client: A client for the node that has just sent `page`.
        page: The node's latest response.
        applied_index: The index of an entry that some node has applied.

    Raises:
        Denied: The client is no longer an admin.
    """
    if page.applied_index >= applied_index or not page.leader:
        return False
    # The node may merely lag, which only a linearizable read rules out.
    try:
        response = await client.execute(ops.Hash())
    except Unavailable:
        return False
    return HashResult.from_wire(response.result).index < applied_index


class LogMerger:
    """Merges the pages of several nodes into one stream without duplicates.

    Args:
        listener: Receives the stream.
        include_internal: Also report entries that contain no client command.

    Attributes:
        last_index: The last entry that was reported or skipped.
        applied_index: The last entry that any node is known to have applied.
        reset_count: How often the log has been replaced by another.
        cluster_id: The cluster that `last_index` refers to. Empty until a node reports it.
        available_ranges: The entries that each responding node can provide, by node name.
        members: The names of the nodes that are being followed.
    """

    def __init__(self, listener: TailListener, *, include_internal: bool) -> None:
        self.last_index = 0
        self.applied_index = 0
        self.reset_count = 0
        self.cluster_id = b""
        self.available_ranges: dict[str, IndexRange] = {}
        self.members: set[str] = set()
        self._listener = listener
        self._include_internal = include_internal
        self._cluster_id_by_node: dict[str, bytes] = {}
        self._unreachable_nodes: set[str] = set()
        self._term = 0
        self._leader = ""

    def check_cluster_id(self, name: str, page: TailResult) -> None:
        """Start over if a node of the followed cluster now belongs to a new cluster.

        This happens when the cluster is recreated or restored at the same addresses.

        Raises:
            Unavailable: The node belongs to another cluster, and did not just leave this one.
        """
        cluster_id = page.cluster_id
        if not cluster_id:
            return
        previous_id = self._cluster_id_by_node.get(name)
        self._cluster_id_by_node[name] = cluster_id
        if self.cluster_id in (b"", cluster_id):
            self.cluster_id = cluster_id
        elif previous_id == self.cluster_id:
            self.cluster_id = cluster_id
            self.reset(name, page, "now belongs to a new cluster")
        else:
            raise Unavailable(Code.NOT_READY, "the node belongs to a different cluster")

    def reset(self, name: str, page: TailResult, reason: str) -> None:
        """Start over with the log of the named node. `reason` continues a sentence about it."""
        self.reset_count += 1
        self._term = 0
        self._leader = ""
        self.available_ranges = {}
        self.applied_index = 0
        self.last_index = max(page.first_index - 1, _GENESIS_INDEX)
        self._listener.on_event("reset", f"{name} {reason}; switching to its log", node=name)

    def add_page(self, name: str, page: TailResult) -> None:
        """Report whatever is new in a page from the named node."""
        if name in self._unreachable_nodes:
            self._unreachable_nodes.discard(name)
            self._listener.on_event("reachable", f"{name} is reachable again", node=name)
        if page.leader and (page.term, page.leader) > (self._term, self._leader):
            self._term = page.term
            self._leader = page.leader
            message = f"{self._leader} is the leader (term {self._term})"
            self._listener.on_event("leader", message, leader=self._leader, term=self._term)
        self.available_ranges[name] = IndexRange(page.first_index, page.applied_index)
        self.applied_index = max(self.applied_index, page.applied_index)
        if page.first_index - 1 > self.last_index:
            if any(
                other.first < page.first_index and other.last > self.last_index
                for other in self.available_ranges.values()
            ):
                return  # Another node can fill part of the gap, so wait for its page.
            gap = f"entries {self.last_index + 1} to {page.first_index - 1}"
            message = f"skipped {gap}: none of the queried nodes still has them in memory"
            self._listener.on_event("compacted", message, node=name)
        commands = [
            AppliedCommand(name, entry, command)
            for entry in page.items
            if entry.index > self.last_index
            for command in self._commands_to_report(entry)
        ]
        self.last_index = max(self.last_index, page.after)
        self._listener.on_commands(commands)

    def mark_unreachable(self, name: str, reason: str) -> None:
        """Record a failed poll. Only the first of consecutive failures is reported."""
        self.available_ranges.pop(name, None)
        if name not in self._unreachable_nodes:
            self._unreachable_nodes.add(name)
            self._listener.on_event(
                "unreachable", f"{name} is unreachable, retrying: {reason}", node=name
            )

    def set_members(self, names: set[str]) -> None:
        """Report the members that have joined or left."""
        for name in sorted(names - self.members):
            self._listener.on_event("joined", f"{name} joined the cluster", node=name)
        for name in sorted(self.members - names):
            self._unreachable_nodes.discard(name)
            self.available_ranges.pop(name, None)
            self._listener.on_event("left", f"{name} is no longer a member", node=name)
        self.members = names

    def _commands_to_report(self, entry: EntrySummary) -> Iterator[CommandSummary | None]:
        yield from entry.commands
        if not entry.commands and self._include_internal:
            yield None


async def follow_log(
    client_options: dict[str, Any],
    listener: TailListener,
    *,
    nodes: tuple[str, ...],
    first_index: int | None,
    prefix: bytes | None,
    author: str | None,
) -> None:
    """Report applied commands to a listener until cancelled.

    Args:
        client_options: Keyword arguments for `AsyncClient`.
        listener: Receives the commands and cluster events.
        nodes: The names of the nodes to poll. If empty, all members are polled.
        first_index: The log index to start at, or None for the next new entry.
        prefix: If set, report only writes to keys with this prefix.
        author: If set, report only writes by the client with this certificate name.

    Raises:
        NotFoundError: A name in `nodes` is unknown.
        RequestError: No node responded at the start, or permission was denied.
    """
    filters = {name: value for name, value in {"prefix": prefix, "author": author}.items() if value}
    names = await select_nodes(client_options, nodes)
    results = await query_nodes(client_options, names, _fetch_page, _TIMEOUT_S)
    pages = {
        address: page for address, page in results.items() if not isinstance(page, RequestError)
    }
    if not pages:
        raise next(error for error in results.values() if isinstance(error, RequestError))

    merger = LogMerger(listener, include_internal=not filters)
    merger.members = set(names.values())
    for address, page in pages.items():
        name = names[address] or address
        merger.available_ranges[name] = IndexRange(page.first_index, page.applied_index)
    if first_index:
        merger.last_index = max(first_index - 1, _GENESIS_INDEX)
    else:
        merger.last_index = max(page.after for page in pages.values())

    async with NodeSet(client_options, names, _TIMEOUT_S, only=nodes) as node_set:
        await node_set.follow(
            lambda address, client: _poll_node(
                client, node_set.names[address] or address, merger, filters
            ),
            on_refresh=lambda: merger.set_members(set(node_set.names.values())),
        )


async def _poll_node(
    client: AsyncClient, name: str, merger: LogMerger, filters: dict[str, Any]
) -> None:
    """Poll one node indefinitely, with exponential backoff after errors."""
    backoff_s = _INITIAL_BACKOFF_S
    while True:
        reset_count = merger.reset_count
        applied_index = merger.applied_index
        try:
            page = await _fetch_page(client, **filters, after=merger.last_index, wait_ms=1_000)
            merger.check_cluster_id(name, page)
            has_lost_entries = await was_rolled_back(client, page, applied_index)
        except Denied:
            raise
        except RequestError as error:
            merger.mark_unreachable(name, str(error))
            await asyncio.sleep(backoff_s)
            backoff_s = min(2 * backoff_s, _MAX_BACKOFF_S)
            continue
        backoff_s = _INITIAL_BACKOFF_S
        # If the log was replaced during the request, `after` was an index into the old one.
        if reset_count == merger.reset_count:
            if has_lost_entries:
                merger.reset(name, page, "was rolled back with its cluster")
            else:
                merger.add_page(name, page)
        # Poll again at once only if the node has more entries and the merger has used this page.
        if page.after >= page.applied_index or merger.last_index < page.after:
            await asyncio.sleep(_POLL_INTERVAL_S)


async def _fetch_page(client: AsyncClient, **arguments: Any) -> TailResult:
    return TailResult.from_wire((await client.execute(ops.Tail(**arguments))).result)
