"""A client of the `tail` operation, which lists the entries that a node has recently applied."""

from typing import Any

from dkv._protocol.results import CommandSummary
from tests.support.protocol.outcome import Outcome
from tests.support.simulator.world import World


class TailReader:
    """Follows a node's log page by page.

    Attributes:
        fields: Arguments to send with every request.
        entries: All entries received so far, by index.
        after: The index after which the next request continues.
        page: The most recent page.
    """

    def __init__(self, world: World, node: str, **fields: Any) -> None:
        self.world = world
        self.node = node
        self.fields = fields
        self.entries: dict[int, dict[str, Any]] = {}
        self.after = 0
        self.page: dict[str, Any] = {}

    def request_page(self, **extra_fields: Any) -> int:
        """Request the next page, and return the request id."""
        return self.world.submit(
            self.node, "tail", **{**self.fields, "after": self.after, **extra_fields}
        )

    def record_page(self, reply: Outcome) -> dict[str, Any]:
        """Record a response, and return its page."""
        page = reply.result
        self.page = page
        for item in page["items"]:
            self.entries[item["index"]] = item
        self.after = page["after"]
        return page

    def read(self, **extra_fields: Any) -> dict[str, Any]:
        """Request the next page and wait for it."""
        return self.record_page(self.world.wait_for_outcome(self.request_page(**extra_fields)))

    @property
    def commands(self) -> list[CommandSummary]:
        """The client operations in all entries received so far, in log order."""
        return [
            CommandSummary(*fields)
            for _index, entry in sorted(self.entries.items())
            for fields in entry["commands"]
        ]
