"""A client of the `tail` operation, which lists the entries that a node has recently applied."""

from typing import Any

from tests.support.outcome import Outcome
from tests.support.simulator.world import World


class TailReader:
    """Follows a node's log as a client does. `entries` has what it was told, by index."""

    def __init__(self, world: World, node: str, **fields: Any) -> None:
        self.world = world
        self.node = node
        self.fields = fields
        self.entries: dict[int, dict[str, Any]] = {}
        self.next = {"after": 0}
        self.page: dict[str, Any] = {}

    def ask(self, **more: Any) -> int:
        return self.world.submit(self.node, "tail", **{**self.fields, **self.next, **more})

    def take(self, reply: Outcome) -> dict[str, Any]:
        page = self.page = reply.result
        for item in page["items"]:
            self.entries[item["index"]] = item
        self.next = {name: page[name] for name in self.next}
        return page

    def read(self, **more: Any) -> dict[str, Any]:
        return self.take(self.world.wait_for_outcome(self.ask(**more)))

    @property
    def commands(self) -> list[Any]:
        return [c for _index, e in sorted(self.entries.items()) for c in e.get("commands", ())]
