"""How `dkvctl` prints items, events and the ids of leases."""

from dkv.client import Event, Item
from dkv.formatting.json_values import JsonObject
from dkv.formatting.text import format_lease_id


def item_summary_to_json(item: Item, keys_only: bool = False) -> JsonObject:
    """An item as `list` prints it in JSON."""
    fields = {"key": item.key, "key_revision": item.key_revision, "created": item.created}
    fields |= {"version": item.version}
    return fields if keys_only else fields | {"value": item.value}


def item_to_json(item: Item) -> JsonObject:
    """An item as `get` prints it in JSON."""
    more = {"author": item.author, "wall": item.wall, "lease": format_lease_id(item.lease)}
    return item_summary_to_json(item) | more


def event_to_json(event: Event) -> JsonObject:
    """A put or a delete as `history` and `watch` print it in JSON."""
    names = "revision", "key", "value", "created", "version", "author", "wall"
    fields = {name: getattr(event, name) for name in names}
    return {"event": event.kind, **fields, "lease": format_lease_id(event.lease)}


def watch_event_to_json(event: Event) -> JsonObject:
    """An event as `watch` tells it in JSON."""
    previous = event.previous and item_to_json(event.previous)
    return event_to_json(event) | {"previous": previous, "last": event.last}


def format_event_value(record: JsonObject) -> bytes | str | None:
    """The value of an event's record, or the reason why a lease has deleted the key."""
    if record["event"] == "delete" and record["lease"]:
        return f"(lease {record['lease']} {'revoked' if record['author'] else 'expired'})"
    value: bytes | None = record["value"]
    return value
