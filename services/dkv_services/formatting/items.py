"""The JSON form of items and events, as `dkvctl` prints them and passes them to commands."""

from dkv.client import Event, Item
from dkv_services.formatting.json_values import JsonObject
from dkv_services.formatting.text import format_lease_id


def item_summary_to_json(item: Item, keys_only: bool = False) -> JsonObject:
    """Return the fields that `dkvctl list` prints. `keys_only` omits the value."""
    fields: JsonObject = {
        "key": item.key,
        "mod_revision": item.mod_revision,
        "create_revision": item.create_revision,
        "version": item.version,
        # Without this, `dkvctl import` would make a leased key permanent.
        "lease": format_lease_id(item.lease),
    }
    if not keys_only:
        fields["value"] = item.value
    return fields


def item_to_json(item: Item) -> JsonObject:
    """Return the fields that `dkvctl get` prints."""
    return item_summary_to_json(item) | {"author": item.author, "timestamp_ms": item.timestamp_ms}


def event_to_json(event: Event) -> JsonObject:
    """Return the fields that `dkvctl history` prints for a `put` or `delete` event."""
    return {
        "event": event.kind,
        "mod_revision": event.mod_revision,
        "key": event.key,
        "value": event.value,
        "create_revision": event.create_revision,
        "version": event.version,
        "author": event.author,
        "timestamp_ms": event.timestamp_ms,
        "lease": format_lease_id(event.lease),
    }


def watch_event_to_json(event: Event) -> JsonObject:
    """Return the fields that `dkvctl watch` prints for an event."""
    prev_kv = event.prev_kv and item_to_json(event.prev_kv)
    # "last" marks the final event of a revision, or of a watch's initial keys.
    return event_to_json(event) | {
        "prev_kv": prev_kv,
        "last": event.last,
        "store_revision": event.store_revision,
    }


def format_event_value(record: JsonObject) -> bytes | str | None:
    """Return the value column for a result of `event_to_json`.

    For a key that was deleted with its lease, the column shows whether the lease was revoked or
    expired. Only a revocation has an author.
    """
    if record["event"] == "delete" and record["lease"]:
        return f"(lease {record['lease']} {'revoked' if record['author'] else 'expired'})"
    value: bytes | None = record["value"]
    return value
