"""How `dkvctl` prints items, events and the ids of leases."""

from dkv.client import Event, Item
from dkv_cli.output import Record


def lease_text(lease: int) -> str | None:
    """The id in hex, as in the keys of locks; None for no lease. It is text also in JSON, because
    jq and JavaScript round numbers of 62 bits."""
    return f"{lease:x}" if lease else None


def record_of(item: Item, keys_only: bool = False) -> Record:
    """An item as `list` prints it in JSON."""
    fields = {"key": item.key, "key_revision": item.key_revision, "created": item.created}
    fields |= {"version": item.version}
    return fields if keys_only else fields | {"value": item.value}


def full_record(item: Item) -> Record:
    """An item as `get` prints it in JSON."""
    more = {"author": item.author, "wall": item.wall, "lease": lease_text(item.lease)}
    return record_of(item) | more


def event_record(event: Event) -> Record:
    """A put or a delete as `history` and `watch` print it in JSON."""
    names = "revision", "key", "value", "created", "version", "author", "wall"
    fields = {name: getattr(event, name) for name in names}
    return {"event": event.kind, **fields, "lease": lease_text(event.lease)}


def watched_record(event: Event) -> Record:
    """An event as `watch` tells it in JSON."""
    previous = event.previous and full_record(event.previous)
    return event_record(event) | {"previous": previous, "last": event.last}


def value_cell(record: Record) -> bytes | str | None:
    """The value of an event's record, or the reason why a lease has deleted the key."""
    if record["event"] == "delete" and record["lease"]:
        return f"(lease {record['lease']} {'revoked' if record['author'] else 'expired'})"
    value: bytes | None = record["value"]
    return value
