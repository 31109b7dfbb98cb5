"""Follow the log of one node by long polls, and put what it reports into the recent log.

Owns: where the next request begins, and what an item of an answer means.

A node shows an entry once it has applied it. Only one node, the model's `log_source`, is asked for
the commands in the entries: the leader, if there is one. The others are asked for times only.

Renewals of leases get no rows, nor does the NOOP that a leader writes each second while leases
exist: they would push all writes off the page.
"""

import asyncio
from typing import Any

from dkv.client import AsyncClient, Denied, RequestError
from dkv.dashboard.model import ClusterModel, NodeView
from dkv.dashboard.recent_log import CommandView, EntryView, Sight
from dkv.errors import Code
from dkv.host.clock import now_ms

_WAIT_MS = 1_500  # how long a node waits for a new entry; less than the client's timeout
_PACE_S = 0.05  # between two requests, so that a busy node sends many entries in each answer
_AGAIN_S = 1.0  # after a node did not answer
_DENIED_ROUNDS = 300  # of `_AGAIN_S`, after a node has refused its log
_HISTORY = 500  # entries from before the start
_FAR = 4_096  # entries by which the dashboard may lag before it leaves some out

# What the page calls entries that are no client's commands.
_KINDS = {
    "noop": "new leader",
    "tick": "time",
    "genesis": "founded",
    "formed": "formed",
    "opened": "opened",
    "agreed": "sums agree",
    "members": "members",
}
_OPS = {"open_session": "session", "close_session": "session end", "keep_alive": "session"}


class LogPoller:
    """Polls one node's log until it is cancelled."""

    def __init__(self, model: ClusterModel, node: NodeView) -> None:
        self._model = model
        self._node = node
        self._after = 0
        self._was_source = False
        self._cluster = b""  # the id of the cluster in whose log `_after` is

    async def run(self, kv: AsyncClient) -> None:
        while True:
            try:
                pause_s = await self.ask(kv)
            except RequestError as error:
                if error.code is Code.DENIED:
                    self._model.log_denied(self._node)
                    self._after = 0
                    await self._wait_after_denial()
                elif isinstance(error, Denied):
                    self._model.denied(self._node, str(error), now_ms())
                else:
                    self._model.silent(self._node, str(error), now_ms())
                pause_s = _AGAIN_S
            await asyncio.sleep(pause_s)

    async def _wait_after_denial(self) -> None:
        """A role seldom changes, and the node logs each refusal. But a revoked certificate may be
        replaced at any time."""
        for _ in range(_DENIED_ROUNDS):
            if self._node.denied:
                return
            await asyncio.sleep(_AGAIN_S)

    async def ask(self, kv: AsyncClient) -> float:
        """Send one request and store its answer. Returns the seconds until the next request. Raises
        `RequestError`."""
        is_source = self._model.log_source is self._node
        if is_source:
            self._join()
        self._was_source = is_source
        wait_ms = _WAIT_MS if self._after else 0
        page = await kv.tail(after=self._after, wait_ms=wait_ms, brief=not is_source)
        facts = ("role", "term", "leader", "last", "saved", "commit", "applied")
        told = {fact: page[fact] for fact in facts}
        self._model.answered(self._node, now_ms(), is_log_denied=False, **told)
        if self._is_new_cluster(page.get("cluster", b"")):
            self._after = 0
            return 0.0
        for item in page["items"] if self._after else ():  # older entries must come first
            self._add_item(item, page, is_source)
        if is_source and self._after and page["after"] >= page["applied"]:
            self._model.is_log_read = True
        return self._go_on(page)

    # -- where to go on --------------------------------------------------------------------------
    def _is_new_cluster(self, cluster: bytes) -> bool:
        """Note the id in an answer; it is empty if the node does not know it yet. Returns whether
        the node was in another cluster before."""
        if cluster in (b"", self._cluster):
            return False
        before = self._cluster
        self._cluster = cluster
        self._model.identified(cluster)
        return bool(before)

    def _join(self) -> None:
        """Begin after the last known entry, because another node was the source until now. If that
        is too far back, keep the own position. If there is none, begin as at the start."""
        last = self._model.recent_log.last
        if not last and not self._was_source:
            self._after = 0
        if last and 0 < self._after - last <= _FAR:
            self._after = last

    def _go_on(self, page: dict[str, Any]) -> float:
        """Set where the next request begins. Returns the seconds until then."""
        behind = page["applied"] - page["after"]
        if not self._after or behind > _FAR:
            self._after = max(page["applied"] - _HISTORY, 1)
            return 0.0
        self._after = page["after"]
        return 0.0 if behind > 0 else _PACE_S

    # -- what an item means ----------------------------------------------------------------------
    def _add_item(self, item: dict[str, Any], page: dict[str, Any], is_source: bool) -> None:
        recent_log = self._model.recent_log
        index = item["index"]
        term = item["term"]
        times = (_ms(item[f"{what}_us"]) for what in ("saved", "committed", "applied"))
        sight = Sight(item["received"], *times)
        if is_source:
            is_shown = item["kind"] != "noop" or recent_log.begins_term(index, term)
            commands = _commands(item) if is_shown else []
            # The time from proposal to application at the leader is how long its clients waited.
            latency = sight.applied if (page["role"], page["term"]) == ("leader", term) else None
            is_new = recent_log.add(EntryView(index, term, item["proposed"], commands, latency))
            if is_new and latency is not None:
                self._model.took(latency, sum(c.key is not None for c in commands))
        recent_log.see(index, term, self._node.name, sight)


def _ms(microseconds: int | None) -> float | None:
    return None if microseconds is None else round(microseconds / 1_000, 2)


def _commands(item: dict[str, Any]) -> list[CommandView]:
    kind = item["kind"]
    if kind != "commands":
        return [CommandView(_KINDS.get(kind, kind), None, "", 0, None, "")]
    return [_command(*command) for command in item["commands"] if command[0] != "renew"]


def _command(
    op: str, key: bytes, author: str, revision: int, size: int, _session: int, code: str | None
) -> CommandView:
    refused = "" if code in (None, "ok") else str(code)
    if op.startswith("access_"):  # it takes no revision, and `key` has its arguments in words
        detail = op.removeprefix("access_").encode() + b" " + key
        return CommandView("access", None, author, 0, None, refused, detail)
    name = _OPS.get(op, op.replace("_", " ") or "?")
    shown_size = size if op == "put" or size else None
    return CommandView(name, key or None, author, revision or 0, shown_size, refused)
