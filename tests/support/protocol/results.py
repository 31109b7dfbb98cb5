"""Named views of the positional results that nodes return (see docs/protocol.md)."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, get_origin

from msgspec import Struct, structs

from dkv._protocol.results import ArrayResult, WatchResult
from tests.support.model.interpreter import Item
from tests.support.protocol.outcome import Outcome

_WIRE_TYPES: dict[object, str] = {
    None: "nil",
    bool: "bool",
    int: "int",
    int | None: "int",
    str: "str",
    bytes: "bin",
    bytes | None: "bin",
    list: "array",
    tuple: "array",
    Sequence: "array",
    Mapping: "array",  # Of pairs, in `AccessList`.
}


class ListPage(NamedTuple):
    """The result of `list`. `token` requests the next page, and is empty on the last page."""

    items: list[Item]
    key_count: int
    token: bytes

    @property
    def keys(self) -> list[bytes]:
        """The keys of the items."""
        return [item.key for item in self.items]


class WatchEvent(NamedTuple):
    """A change to a key. `prev_kv` has the fields of the previous `Item`, if requested."""

    key: bytes
    value: bytes | None
    revision: int
    create_revision: int
    version: int
    author: str  # The user who made the change.
    timestamp_ms: int
    lease: int
    sub_revision: int
    prev_kv: tuple[Any, ...] | None


class WatchPage(NamedTuple):
    """The result of one `watch` poll.

    Attributes:
        events: The changes, oldest first.
        cursor: The position from which the next poll continues.
        complete_revision: The last revision whose events have all been delivered.
        is_at_revision_end: False if the page ends in the middle of a revision.
    """

    events: list[WatchEvent]
    cursor: bytes
    complete_revision: int
    is_at_revision_end: bool


def parse_list(outcome: Outcome) -> ListPage:
    """Return the page of a successful `list`."""
    assert outcome.ok, outcome.error
    items, key_count, token, *_totals = outcome.result
    return ListPage([Item(*fields) for fields in items], key_count, token)


def parse_watch(outcome: Outcome) -> WatchPage:
    """Return the page of a successful `watch` poll."""
    assert outcome.ok, outcome.error
    result = WatchResult.from_wire(outcome.result)
    return WatchPage(
        [WatchEvent(*fields) for fields in result.events],
        result.cursor,
        result.complete_revision,
        result.is_at_revision_end,
    )


def wire_type(annotation: object) -> str:
    """Return the name that docs/protocol.md uses for a type."""
    if isinstance(annotation, type) and issubclass(annotation, ArrayResult):
        return "array"
    return _WIRE_TYPES.get(annotation) or _WIRE_TYPES.get(get_origin(annotation) or dict, "map")


def result_fields(returns: type | None) -> list[tuple[str, str]]:
    """Return the name and wire type of each field of a result. A single value has no name."""
    if returns is None or not issubclass(returns, Struct):
        return [("", wire_type(returns))]
    return [(field.encode_name, wire_type(field.type)) for field in structs.fields(returns)]
