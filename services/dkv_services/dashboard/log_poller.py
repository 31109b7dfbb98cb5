"""Long-poll one node's applied log entries, and add them to the model.

Only one node, the model's `log_source`, is polled for the commands in the entries. The other nodes
report only when they persisted, committed and applied each entry.

Lease renewals are hidden, and so is the no-op entry that the leader appends every second while
leases exist. Both would crowd out the writes.
"""

import asyncio

from dkv._errors import Code
from dkv._host.clock import now_ms
from dkv._protocol import ops
from dkv._protocol.results import CommandSummary, EntrySummary, TailResult
from dkv.client import AsyncClient, Denied, RequestError
from dkv_services.admin.monitoring.log_tail import was_rolled_back
from dkv_services.dashboard.model import ClusterModel, NodeModel
from dkv_services.dashboard.recent_log import CommandView, EntryTiming, EntryView

_LONG_POLL_MS = 1_500  # Must be less than the client's timeout.
_POLL_INTERVAL_S = 0.05  # Lets a busy node batch many entries into each response.
_RETRY_DELAY_S = 1.0
_DENIED_RETRY_DELAY_S = 5.0
_BACKFILL_ENTRIES = 500  # How many existing entries are loaded at startup.
_MAX_LAG_ENTRIES = 4_096  # A poller that falls further behind skips ahead.

# Display labels for the types of entries that the cluster appends itself.
_ENTRY_LABELS = {
    "noop": "new leader",
    "expire": "clock tick",  # Advances the replicated clock, which expires leases and sessions.
    "genesis": "new cluster",
    "initial_config": "initial members",
    "bootstrapped": "bootstrapped",
    "config_change": "membership",
    "state_hash": "hash check",
}
_OPERATION_LABELS = {
    "open_session": "open session",
    "close_session": "close session",
    "keep_alive": "keep-alive",
}


class LogPoller:
    """Follows the log of one node."""

    def __init__(self, model: ClusterModel, node: NodeModel) -> None:
        self._model = model
        self._node = node
        # The log index after which the next request starts. While the cursor is 0, a request only
        # discovers where the log ends.
        self._cursor = 0
        self._was_source = False
        self._cluster_id = b""  # The cluster to whose log the cursor refers.

    async def run(self, kv: AsyncClient) -> None:
        """Poll until cancelled, with a client that is connected to this poller's node only."""
        while True:
            await self._poll_until_denied(kv)
            self._model.mark_log_denied(self._node)
            self._cursor = 0
            await asyncio.sleep(_DENIED_RETRY_DELAY_S)

    async def _poll_until_denied(self, kv: AsyncClient) -> None:
        is_admin = False
        while True:
            try:
                # Nodes log a warning for every denied request, so do not send one that must fail.
                is_admin = is_admin or (await kv.access.rules(consistency="serializable")).is_admin
                if not is_admin:
                    return
                delay_s = await self.poll_once(kv)
            except RequestError as error:
                # `Code.DENIED` means no permission to read the log. The exception `Denied` also
                # covers other codes, which mean that the certificate itself was not accepted.
                if error.code is Code.DENIED:
                    return
                if isinstance(error, Denied):
                    self._model.mark_certificate_rejected(self._node, str(error), now_ms())
                else:
                    self._model.mark_down(self._node, str(error), now_ms())
                delay_s = _RETRY_DELAY_S
            await asyncio.sleep(delay_s)

    async def poll_once(self, kv: AsyncClient) -> float:
        """Send one request and store the response.

        Returns:
            The seconds to wait before the next request.

        Raises:
            RequestError: The request failed.
        """
        is_source = self._model.log_source is self._node
        if is_source:
            self._rewind_to_stored_log()
        self._was_source = is_source
        wait_ms = _LONG_POLL_MS if self._cursor else 0
        op = ops.Tail(after=self._cursor, wait_ms=wait_ms, brief=not is_source)
        page = TailResult.from_wire((await kv.execute(op)).result)
        self._node.update_from_tail(page)
        self._model.mark_up(self._node, now_ms())
        if self._detect_cluster_change(page.cluster_id):
            self._cursor = 0
            return 0.0
        if await was_rolled_back(kv, page, self._cursor):
            if is_source:
                self._model.recent_log.clear()
            self._cursor = 0
            return 0.0
        # The first response (cursor 0) is not stored. The next request goes back by
        # `_BACKFILL_ENTRIES`, and those older entries must be stored first to keep the log order.
        if self._cursor:
            for entry in page.items:
                self._store_entry(entry, page, is_source)
            if is_source and page.after >= page.applied_index:
                self._model.is_log_loaded = True
        return self._advance_cursor(page)

    def _detect_cluster_change(self, cluster_id: bytes) -> bool:
        """Record the node's cluster id, if known, and return whether it replaces another id."""
        if cluster_id in (b"", self._cluster_id):
            return False
        previous_id = self._cluster_id
        self._cluster_id = cluster_id
        self._model.set_cluster_id(cluster_id)
        return bool(previous_id)

    def _rewind_to_stored_log(self) -> None:
        """Continue where the previous log source stopped, unless that is too far back."""
        last_index = self._model.recent_log.last_index
        if not last_index and not self._was_source:
            self._cursor = 0
        if last_index and 0 < self._cursor - last_index <= _MAX_LAG_ENTRIES:
            self._cursor = last_index

    def _advance_cursor(self, page: TailResult) -> float:
        """Position the cursor, and return the seconds to wait before the next request."""
        lag = page.applied_index - page.after
        if not self._cursor or lag > _MAX_LAG_ENTRIES:
            self._cursor = max(page.applied_index - _BACKFILL_ENTRIES, 1)
            return 0.0
        self._cursor = page.after
        return 0.0 if lag > 0 else _POLL_INTERVAL_S

    def _store_entry(self, entry: EntrySummary, page: TailResult, is_source: bool) -> None:
        recent_log = self._model.recent_log
        index = entry.index
        term = entry.term
        timing = EntryTiming(
            received_at_ms=entry.received_at_ms,
            persisted_ms=_to_ms(entry.persisted_us),
            committed_ms=_to_ms(entry.committed_us),
            applied_ms=_to_ms(entry.applied_us),
        )
        if is_source:
            is_visible = entry.kind != "noop" or recent_log.starts_new_term(index, term)
            commands = _describe_entry(entry) if is_visible else []
            # Only on the leader that proposed the entry does the time to apply it measure how
            # long the clients waited.
            is_proposer = page.role == "leader" and page.term == term
            latency_ms = timing.applied_ms if is_proposer else None
            is_new = recent_log.add(
                EntryView(index, term, entry.timestamp_ms, commands, latency_ms)
            )
            if is_new and latency_ms is not None:
                write_count = sum(bool(command.key and command.author) for command in commands)
                self._model.record_latency(latency_ms, write_count)
        recent_log.record_timing(index, term, self._node.name, timing)


def _to_ms(microseconds: int | None) -> float | None:
    return None if microseconds is None else round(microseconds / 1_000, 2)


def _describe_entry(entry: EntrySummary) -> list[CommandView]:
    kind = entry.kind
    commands = [_describe_command(each) for each in entry.commands if each.op != "lease_renew"]
    if kind == "commands":
        return commands
    # An entry that expires leases has a command for the keys of each.
    return [CommandView(_ENTRY_LABELS.get(kind, kind)), *commands]


def _describe_command(command: CommandSummary) -> CommandView:
    error_code = "" if command.code in (None, "ok") else command.code
    if command.op.startswith("access_"):
        # An access control change has no revision, and its `key` describes the arguments.
        detail = command.op.removeprefix("access_").encode() + b" " + command.key
        return CommandView("access", author=command.author, error_code=error_code, detail=detail)
    has_value = command.op == "put" or command.value_bytes
    return CommandView(
        op=_OPERATION_LABELS.get(command.op, command.op.replace("_", " ") or "?"),
        key=command.key or None,
        author=command.author,
        revision=command.revision or 0,
        value_bytes=command.value_bytes if has_value else None,
        error_code=error_code,
        ranges=command.ranges,
    )
