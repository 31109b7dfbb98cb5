"""Read keys and values from JSON.

Each value of the text is the object of one key (see `json_entries`), an array of those, or a
listing that has such an array, as `dkvctl list -o json` and `etcdctl get -w json` print.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import IO, Any

from dkv._prefixes import is_bare
from dkv._text.advice import quote_argument
from dkv._text.escaping import quote_key
from dkv_services.admin.import_export.export_format import ExportChecker, is_boundary
from dkv_services.admin.import_export.json_entries import (
    BASE64_FIELDS_BY_ORIGIN,
    Base64Fields,
    Origin,
    decode_field,
    find_origin,
    from_consul_api,
    has_encoded_key_and_value,
    is_leased,
    is_plain,
    looks_encoded,
)
from dkv_services.admin.import_export.json_parsing import MAX_JSON_BYTES, LazyArray, parse_values
from dkv_services.admin.import_export.source_items import (
    KeyMapping,
    LeasedKey,
    Remark,
    SizeLimits,
    SkippedItem,
    SourceError,
    SourceItem,
)
from dkv_services.formatting.json_values import JsonObject, bytes_from_json

# This bounds the memory of the items that wait for a later line to explain them.
_MAX_WAITING_ITEMS = 100_000
_KEYS_ONLY_MESSAGE = (
    "etcdctl's output has no values, as with --keys-only; run it without that option. If the "
    'values really are empty, add "value": "" to the first key'
)


def read_json(
    file: IO[bytes],
    name: str,
    mapping: KeyMapping,
    limits: SizeLimits,
    base64_fields: Base64Fields | None = None,
    *,
    is_excluded: Callable[[bytes], bool] = lambda _key: False,
    on_export: Callable[[bytes], None] = lambda _prefix: None,
    checks_lists_first: bool = True,
) -> Iterator[SourceItem]:
    """Lazily read the keys of a JSON file.

    Args:
        file: The input stream.
        name: How messages refer to it.
        mapping: Turns its keys into the keys to store.
        limits: Larger keys and values are skipped.
        base64_fields: Which strings are Base64, outside an export. By default, each object tells.
        is_excluded: Tells which of its keys to leave out, whatever their values.
        on_export: Receives the prefix of each export that names one.
        checks_lists_first: Read all of an array before yielding any of its items.

    Raises:
        SourceError: The input is empty, incomplete, ambiguous or too large.
        FileError: It is not UTF-8, or a line is too long.
    """
    reader = _Reader(mapping, limits, base64_fields, is_excluded, on_export)
    for position, line, value in parse_values(file, name):
        items = reader.read(position, line, value)
        yield from list(items) if checks_lists_first else items
    reader.finish()


class _Base64Doubt:
    """Holds items back while their values could as well be Consul's, without its other fields.

    That is so from the first value that looks like Base64, unless any value is plain text.
    """

    def __init__(self) -> None:
        self._has_plain_value = False
        self._subject = ""
        self._waiting: list[SourceItem] = []
        self._waiting_chars = 0

    def add_value(self, name: str, value: Any) -> None:
        """Take note of the value of an object whose origin is unknown."""
        if self._has_plain_value:
            return
        if is_plain(value):
            self._has_plain_value = True
            self._subject = ""
        elif self._subject or looks_encoded(value):
            self._subject = self._subject or name
            self._waiting_chars += len(value or "")

    def release(self, items: list[SourceItem]) -> list[SourceItem]:
        """Add items to those that wait, and return all of them unless there is doubt."""
        self._waiting += items
        if not self._subject:
            items = self._waiting
            self._waiting = []
            return items
        if len(self._waiting) > _MAX_WAITING_ITEMS or self._waiting_chars > MAX_JSON_BYTES:
            self.finish()
        return []

    def finish(self) -> None:
        """Raise `SourceError` if there is still doubt."""
        if self._subject:
            raise _ambiguity(self._subject, has_encoded_keys=False)


class _Reader:
    """Turns the values of one file into items, and keeps what earlier ones have shown."""

    def __init__(
        self,
        mapping: KeyMapping,
        limits: SizeLimits,
        base64_fields: Base64Fields | None,
        is_excluded: Callable[[bytes], bool],
        on_export: Callable[[bytes], None],
    ) -> None:
        self._mapping = mapping
        self._limits = limits
        self._base64_fields = base64_fields
        self._is_excluded = is_excluded
        self._on_export = on_export
        self._export = ExportChecker()
        self._is_empty = True
        self._has_text_keys = False
        self._doubt = _Base64Doubt()
        self._has_dropped_flags = False
        self._consul_scope: tuple[Any, ...] | None = None
        # The highest revision of any event, and that of each key since it last rose.
        self._newest_revision = 0
        self._revision_by_key: dict[str, int] = {}
        # etcdctl omits an empty value, so these wait until a value shows that it printed any.
        self._without_value: list[SourceItem] = []
        self._has_etcd_values = False

    def read(self, name: str, line: str, value: Any) -> Iterable[SourceItem]:
        """Return the items of a value. Those of a list are read lazily."""
        self._is_empty = False
        if isinstance(value, list | LazyArray):
            return self._read_array(name, value, None)
        if isinstance(value, dict) and "key" not in value:
            if "kvs" in value or isinstance(value.get("header"), dict):
                return self._read_listing(name, value.get("kvs"), value.get("more"), Origin.ETCD)
            if "items" in value:
                return self._read_listing(name, value["items"], value.get("token"), None)
        return self._doubt.release(self._read_object(name, line, value, None))

    def finish(self) -> None:
        """Raise `SourceError` if the input must not end here."""
        self._export.finish()
        self._doubt.finish()
        if self._without_value:
            raise SourceError(_KEYS_ONLY_MESSAGE)
        if self._is_empty:
            raise SourceError("the input is empty")

    def _read_listing(
        self, name: str, objects: Any, has_more: Any, origin: Origin | None
    ) -> Iterator[SourceItem]:
        if has_more:
            raise SourceError("the listing is incomplete; create it again without --limit")
        return self._read_array(
            name, objects if isinstance(objects, list | LazyArray) else [], origin
        )

    def _read_array(
        self, name: str, objects: list[Any] | LazyArray, origin: Origin | None
    ) -> Iterator[SourceItem]:
        if not objects:
            raise SourceError(f"the list of keys is empty ({name}); check the prefix that you read")
        # Skipping each of millions of entries would take far more memory than the file.
        if not any(map(_has_key_or_is_boundary, objects)):
            raise SourceError(f'no entry of the list has a "key" field ({name})')
        # Each list may come from another program.
        self._doubt.finish()
        self._doubt = _Base64Doubt()
        for number, fields in enumerate(objects, 1):
            items = self._read_object(f"entry {number} of {name}", "", fields, origin)
            yield from self._doubt.release(items)
        self._doubt.finish()

    def _read_object(
        self, name: str, line: str, fields: Any, origin: Origin | None
    ) -> list[SourceItem]:
        if is_boundary(fields):
            self._export.add_boundary(fields)
            with suppress(ValueError):  # A trailer has no prefix, and a header need not have one.
                self._on_export(bytes_from_json(fields.get("prefix")))
            return []
        if self._export.header is not None:
            self._export.add_entry(line, fields)
        if isinstance(fields, Exception):
            cause = str(fields).removeprefix("JSON is malformed: ")
            return [SkippedItem(name, f"not valid JSON: {cause}", "not valid JSON")]
        fields = from_consul_api(fields) if isinstance(fields, dict) else {}
        if "key" not in fields:
            return [_skip(name, 'expected a JSON object with "key" and "value" fields')]
        if self._export.header is not None:
            if self._mapping.prefix and self._mapping.replaced is None:
                raise _missing_choice(self._export.header, fields["key"], self._mapping.prefix)
            return self._decode(name, fields, Origin.DKV, Base64Fields.NONE)
        if "event" in fields and self._is_superseded(fields):
            return [_skip(name, "an older version of the key before it")]
        origin = origin or find_origin(fields) or self._assume_dkv(name, fields)
        base64_fields = self._base64_fields or BASE64_FIELDS_BY_ORIGIN[origin]
        items = self._decode(name, fields, origin, base64_fields)
        if origin is Origin.ETCD and not self._has_etcd_values:
            return self._await_value(items, "value" in fields)
        if origin is Origin.CONSUL and items:
            return self._check_consul(name, fields) + items
        return items

    def _check_consul(self, name: str, fields: JsonObject) -> list[SourceItem]:
        """Deal with the fields of Consul for which dkv has no place."""
        scope = tuple(fields.get(field) or "default" for field in ("partition", "namespace"))
        if self._consul_scope not in (None, scope):
            raise SourceError(
                f"{name} is from another namespace or partition of Consul than the keys before it, "
                "and could overwrite one of them; read each separately, with its own prefix"
            )
        self._consul_scope = scope
        if not fields["flags"] or self._has_dropped_flags or is_leased(fields, Origin.CONSUL):
            return []
        self._has_dropped_flags = True
        key = quote_key(str(fields["key"]))
        return [Remark(f"dkv does not store Consul's flags, such as those of {key}")]

    def _is_superseded(self, event: JsonObject) -> bool:
        """Return whether an event is older than an earlier one of its key, as in a history."""
        revision = event.get("mod_revision")
        if not isinstance(revision, int):
            return False
        if revision > self._newest_revision:  # An endless watch must not fill the memory.
            self._newest_revision = revision
            self._revision_by_key.clear()
        return revision < self._revision_by_key.setdefault(str(event["key"]), revision)

    def _assume_dkv(self, name: str, fields: JsonObject) -> Origin:
        """Check an object whose origin is unknown for signs that its strings are Base64."""
        if self._base64_fields:
            return Origin.DKV
        if "flags" in fields and looks_encoded(fields.get("value")):
            raise _ambiguity(name, has_encoded_keys=False)
        if not self._has_text_keys:
            if has_encoded_key_and_value(fields):
                raise _ambiguity(name, has_encoded_keys=True)
            self._has_text_keys = not looks_encoded(fields["key"])
        self._doubt.add_value(name, fields.get("value"))
        return Origin.DKV

    def _await_value(self, items: list[SourceItem], has_value: bool) -> list[SourceItem]:
        self._without_value += items
        if has_value:
            self._has_etcd_values = True
            items = self._without_value
            self._without_value = []
            return items
        if len(self._without_value) > _MAX_WAITING_ITEMS:
            raise SourceError(_KEYS_ONLY_MESSAGE)
        return []

    def _decode(
        self, name: str, fields: JsonObject, origin: Origin, base64_fields: Base64Fields
    ) -> list[SourceItem]:
        """Return the item of an object, or none if its key is excluded."""
        value = fields.get("value")
        is_key_encoded = base64_fields is Base64Fields.KEYS_AND_VALUES
        is_value_encoded = base64_fields is not Base64Fields.NONE
        try:
            key = decode_field(name, "key", fields["key"], is_key_encoded)
            if self._is_excluded(key):
                return []
            is_consuls_empty = base64_fields is Base64Fields.VALUES and "value" in fields
            if value is None and origin is Origin.DKV and not is_consuls_empty:
                return [_skip(name, 'the "value" field is missing or null')]
            value = b"" if value is None else decode_field(name, "value", value, is_value_encoded)
        except ValueError:
            return [_skip(name, 'key and value must each be a string, or {"base64": "..."}')]
        if is_leased(fields, origin):
            return [LeasedKey(self._mapping.apply(key) or key)]
        return [self._mapping.place(name, key, value, self._limits)]


def _has_key_or_is_boundary(fields: Any) -> bool:
    return isinstance(fields, dict) and ("key" in fields or "Key" in fields or is_boundary(fields))


def _skip(name: str, reason: str) -> SkippedItem:
    return SkippedItem(name, reason, reason)


def _ambiguity(subject: str, has_encoded_keys: bool) -> SourceError:
    fields = Base64Fields.KEYS_AND_VALUES if has_encoded_keys else Base64Fields.VALUES
    return SourceError(
        f"cannot tell whether {subject} has plain text, or Base64 from "
        f"{'etcdctl' if has_encoded_keys else 'Consul'}; add --base64 {fields} to decode it, or "
        "--base64 none to store it as it is"
    )


def _missing_choice(header: JsonObject, first_key: Any, prefix: bytes) -> SourceError:
    """Return the error for an export with a new prefix. It shows both outcomes for one key."""
    key = b"KEY"
    old = b""
    with suppress(ValueError):
        key = bytes_from_json(first_key)
        old = bytes_from_json(header.get("prefix", ""))
    if not old or is_bare(old):
        old = key[: key.find(b"/", len(old)) + 1]
    replacing = "--replace-prefix OLD to put the new prefix in the place of OLD"
    if old:
        replacing = (
            f"--replace-prefix {quote_argument(old, 'OLD')} to import "
            f"{quote_key(key)} as {quote_key(prefix + key.removeprefix(old))}"
        )
    return SourceError(
        f"an export has whole keys, so --prefix needs a choice: add {replacing}, or --nest to get "
        f"{quote_key(prefix + key)}. Without --prefix, the keys keep their names"
    )
