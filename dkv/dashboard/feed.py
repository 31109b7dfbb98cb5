"""The stream of one page: each message has what changed since the message before.

Owns: a page's position in everything that grows, and the limit of a message. There is no queue of
messages. A slow page gets fewer messages, each with the newest rows and the number of rows that
were left out.
"""

from typing import Any

from dkv.dashboard.model import ClusterModel
from dkv.dashboard.recent_log import EntryFilter
from dkv.dashboard.tree import Tree

ROWS_MAX = 1_000  # per message


class Feed:
    """A page's position in the model. The page shows either rows of the log or a tree of keys:
    `wanted` says which. The first message also has the `token` for writes."""

    def __init__(self, model: ClusterModel, wanted: EntryFilter | Tree, token: str) -> None:
        self._model = model
        self._wanted = wanted
        self._token = token
        self._begun = self._is_log_read = False
        self._leases: dict[str, Any] = {}
        self._access: dict[str, Any] = {}
        self._listing: dict[str, Any] = {}
        self._arrival = self._version = self._terms = self._sampled = 0
        self._facts: list[dict[str, Any]] = []
        self._marks: dict[str, tuple[int, int]] = {}

    def next(self, now_ms: int) -> dict[str, Any]:
        """The next message; empty if nothing has changed. The first one has everything."""
        news = self._news_of_nodes() | self._news_of_samples()
        if isinstance(self._wanted, EntryFilter):
            news |= self._news_of_log(self._wanted)
        elif self._listing != self._wanted.listing:
            news["tree"] = self._listing = self._wanted.listing
        if self._leases != self._model.leases:
            news["leases"] = self._leases = self._model.leases
        if self._access != self._model.access:
            news["access"] = self._access = self._model.access
        if not self._begun:
            self._begun = True
            news |= {"whole": True, "token": self._token}
            news.pop("skipped", None)  # these rows are older than the page
        return news | {"now": now_ms} if news else {}

    def _news_of_nodes(self) -> dict[str, Any]:
        model = self._model
        news = {}
        if self._version != model.version:
            self._version = model.version
            facts = [node.facts for node in model.named]
            if facts != self._facts:
                news["nodes"] = self._facts = facts
        if self._terms != model.terms.version:
            self._terms = model.terms.version
            news["terms"] = model.terms.stretches
        return news

    def _news_of_log(self, wanted: EntryFilter) -> dict[str, Any]:
        recent_log = self._model.recent_log
        after = self._arrival
        news: dict[str, Any] = {}
        if self._model.is_log_read and not self._is_log_read:
            news["log_read"] = self._is_log_read = True
        marks = self._model.marks
        if marks != self._marks:
            news["marks"] = self._marks = marks
        if after == recent_log.arrivals:
            return news
        self._arrival = recent_log.arrivals
        rows, left_out = recent_log.newest(after, wanted, ROWS_MAX)
        parts = {"rows": rows, "cleared": recent_log.cleared > after, "skipped": left_out}
        return news | {name: part for name, part in parts.items() if part}

    def _news_of_samples(self) -> dict[str, Any]:
        new = self._model.sampled - self._sampled
        self._sampled = self._model.sampled
        return {"samples": list(self._model.samples)[-new:]} if new else {}
