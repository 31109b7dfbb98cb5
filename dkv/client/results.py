"""An event: one change of a key, as watches and history tell it."""

from typing import Any, NamedTuple

from dkv.client.calls import Item


class Event(NamedTuple):
    """`kind` is one of

    - "put": the fields are those of `Item`;
    - "delete": `lease` is set if the end of that lease was the reason; `author` is "" if it
    expired;
    - "reset": changes were missed; forget all keys, the present ones follow;
    - "progress": every change up to `revision` was told.

    `previous` is what the key was before, if the watch has asked for it. `last`: no further event
    of this revision, or of the initial keys, follows; what was told so far is a state that
    existed."""

    kind: str
    key: bytes = b""
    value: bytes | None = None
    revision: int = 0
    created: int = 0
    version: int = 0
    author: str = ""
    wall: int = 0
    lease: int = 0
    previous: Item | None = None
    last: bool = True


def event_of(item: tuple[Any, ...], previous: Item | None = None, last: bool = True) -> Event:
    """Make an event of the fields of an `Item`."""
    return Event._make(("delete" if item[1] is None else "put", *item[:8], previous, last))
