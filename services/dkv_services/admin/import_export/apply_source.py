"""The source of `dkvctl apply`: everything that a prefix is to contain.

A deployment deletes what its source lacks. So where an import skips an item and goes on, this
refuses the whole source, as it does one that shows any other sign of being incomplete.
"""

import glob
import os
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

from dkv._host.files import FileError, input_name, open_input
from dkv._limits import MAX_APPLY_KEYS, MIB
from dkv._running_work import NameFilter
from dkv._text.advice import quote_argument
from dkv._text.escaping import escape, quote_key
from dkv.client import ChangePlan, Client
from dkv_services.admin.import_export.directory_source import DirectorySource
from dkv_services.admin.import_export.directory_walk import display_path
from dkv_services.admin.import_export.json_source import read_json
from dkv_services.admin.import_export.private_keys import PRIVATE_KEY_REASON, holds_private_key
from dkv_services.admin.import_export.source_items import (
    KeyMapping,
    KeyValue,
    LeasedKey,
    NameSample,
    Remark,
    SizeLimits,
    SkippedItem,
    SourceError,
    SourceItem,
)
from dkv_services.admin.import_export.source_options import Exclusions, SourceOptions
from dkv_services.formatting.text import format_count, shorten

# The source is held in memory, and most of it may be unchanged, so one request is not its limit.
MAX_SOURCE_BYTES = 256 * MIB
_OVERHEAD_BYTES = 256  # For each key, so that the limit also bounds the number of leased ones.
_MAX_LISTED_PROBLEMS = 5


class ApplySource:
    """Reads a source whole, and compares it with the cluster. Use it once.

    Args:
        path: A directory, a JSON file, or `-` for standard input.
        prefix: The prefix to deploy to.
        options: What to take from the source.
        replaced: What `prefix` replaces at the start of the source's keys. By default, it is put
            in front of a directory's paths, and the keys of JSON must have it already.

    Attributes:
        notes: What the user should know about the source, once it has been planned.
    """

    def __init__(
        self, path: Path, prefix: bytes, options: SourceOptions, *, replaced: bytes | None = None
    ) -> None:
        self.notes: list[str] = []
        self._path = path
        self._is_directory = path.is_dir()
        if replaced is None:
            replaced = b"" if self._is_directory else prefix
        self._mapping = KeyMapping(prefix, replaced)
        self._options = options
        self._exclusions = Exclusions(path, self._mapping, options.exclude)
        self._names = NameFilter(prefix)
        self._values: dict[bytes, bytes] = {}
        self._leased_keys: set[bytes] = set()
        self._size_bytes = 0
        self._hidden = NameSample()
        self._export_prefixes: set[bytes] = set()
        self._problems: list[SkippedItem] = []

    def plan(self, client: Client, if_revision: int | None = None) -> ChangePlan:
        """Read the source, and return what would make the prefix equal to it. Nothing is written.

        Raises:
            FileError: The source is empty, incomplete or too large, or has an unusable item.
            RequestError: See `Client.plan_apply`.
        """
        try:
            self._read(SizeLimits.from_cluster(client.members().limits))
        except SourceError as error:
            raise FileError(f"{input_name(self._path)}: {error}") from None
        prefix = self._mapping.prefix
        condition: dict[str, Any] = {} if if_revision is None else {"if_revision": if_revision}
        plan_apply = partial(client.plan_apply, prefix, self._values, **condition)
        plan = plan_apply(exclude=self._exclusions.patterns)
        # A key that is leased in the source may be permanent in the cluster, and must stay there.
        if kept := self._leased_keys.intersection(change.key for change in plan.changes):
            patterns = [b"/" + glob.escape(key.removeprefix(prefix)) for key in kept]
            plan = plan_apply(exclude=self._exclusions.patterns + patterns)
        self._note_left_alone(plan)
        return plan

    def _note_left_alone(self, plan: ChangePlan) -> None:
        if self._hidden.count:
            self.notes.append(f"left alone {self._hidden.describe('hidden name')} of the source")
        leased = NameSample(map(_display, sorted(self._leased_keys)))
        if leased.count:
            self.notes.append(f"left alone {leased.describe('leased key')} of the source")
        for reason in dict.fromkeys(skipped.reason for skipped in plan.skipped):
            keys = NameSample(_display(each.key) for each in plan.skipped if each.reason == reason)
            noun = "schedule record" if reason == "schedule" else f"{reason} key"
            self.notes.append(f"left alone {keys.describe(noun)} of the source")

    # -- reading ---------------------------------------------------------------------------------
    def _read(self, limits: SizeLimits) -> None:
        for item in self._read_directory(limits) if self._is_directory else self._read_json(limits):
            if isinstance(item, KeyValue):
                self._add_value(*item)
            elif isinstance(item, LeasedKey):
                self._leased_keys.add(item.key)
                self._size_bytes += _OVERHEAD_BYTES + len(item.key)
            elif isinstance(item, Remark):
                self.notes.append(item.text)
            else:
                self._problems.append(item)
            self._check_limits()
        self._leased_keys -= self._values.keys()
        self._check_completeness()

    def _read_directory(self, limits: SizeLimits) -> Iterator[SourceItem]:
        directory = DirectorySource(self._path, self._exclusions, self._options)
        yield from directory.read(self._mapping, limits)
        for path in directory.hidden_paths:
            if not _is_bookkeeping(os.path.basename(path)):
                self._hidden.add(display_path(path))

    def _read_json(self, limits: SizeLimits) -> Iterator[SourceItem]:
        with open_input(self._path) as file:
            for item in read_json(
                file,
                input_name(self._path),
                self._mapping,
                limits,
                self._options.base64_fields,
                is_excluded=self._is_left_alone,
                on_export=self._add_export,
                checks_lists_first=False,
            ):
                if isinstance(item, KeyValue) and self._is_refused_key(item.value):
                    yield SkippedItem(_display(item.key), PRIVATE_KEY_REASON)
                else:
                    yield item

    def _is_refused_key(self, value: bytes) -> bool:
        return not self._options.private_keys and holds_private_key(value)

    def _is_left_alone(self, source_key: bytes) -> bool:
        if self._exclusions.covers(source_key):
            return True
        key = self._mapping.apply(source_key)
        is_hidden = bool(key and self._names.leaves_alone(key))
        if is_hidden:
            self._hidden.add(_display(source_key))
        return is_hidden

    def _add_export(self, prefix: bytes) -> None:
        self._export_prefixes.add(prefix)
        self._size_bytes += _OVERHEAD_BYTES + len(prefix)
        self._check_limits()

    def _add_value(self, key: bytes, value: bytes) -> None:
        if key not in self._values:
            self._values[key] = value
            self._size_bytes += _OVERHEAD_BYTES + len(key) + len(value)
        elif value != self._values[key]:
            reason = "appears twice, with different values"
            self._problems.append(SkippedItem(_display(key), reason))

    # -- refusing --------------------------------------------------------------------------------
    def _check_limits(self) -> None:
        if len(self._problems) > MAX_APPLY_KEYS:
            raise SourceError(self._describe_problems("at least "))
        if len(self._values) > MAX_APPLY_KEYS:
            excess = f"{MAX_APPLY_KEYS:,} keys"
        elif self._size_bytes > MAX_SOURCE_BYTES:
            excess = f"{MAX_SOURCE_BYTES // MIB} MiB"
        else:
            return
        raise SourceError(
            f"the source has more than {excess}, which is the limit; apply each of its folders to "
            "a prefix of its own, or use `dkvctl import PATH`, which is not atomic and deletes "
            "nothing"
        )

    def _check_completeness(self) -> None:
        if self._problems:
            raise SourceError(self._describe_problems())
        # Consul exports a folder as a key that ends in a slash, even if the folder is empty.
        if all(key.endswith(b"/") and not value for key, value in self._values.items()):
            raise SourceError(
                "the source has no keys to deploy, not counting hidden, excluded and leased ones; "
                "if you mean to delete every key, use `dkvctl delete --prefix PREFIX`"
            )
        scope = self._mapping.replaced or b""
        if self._export_prefixes and not any(map(scope.startswith, self._export_prefixes)):
            raise SourceError(
                f"the export covers only {quote_key(min(self._export_prefixes))}, so every other "
                f"key under {quote_key(self._mapping.prefix)} would be deleted; export all of "
                f"{quote_key(scope)}, or apply it to the prefix that it covers. If you do mean "
                "that, delete the export's first and last lines"
            )

    def _describe_problems(self, qualifier: str = "") -> str:
        problems = self._problems
        lines = [
            f"{qualifier}{format_count(len(problems), 'item')} cannot be deployed, so nothing was "
            "changed:",
            *(f"  {item.name}: {item.reason}" for item in problems[:_MAX_LISTED_PROBLEMS]),
        ]
        if len(problems) > _MAX_LISTED_PROBLEMS:
            lines.append(f"  and {len(problems) - _MAX_LISTED_PROBLEMS:,} more")
        if any(item.group == self._mapping.outside_reason for item in problems):
            prefix = quote_argument(self._mapping.prefix, "PREFIX")
            lines.append(
                f"Export only {prefix}, or remove the keys that are outside it. Or give "
                f"--replace-prefix OLD to put {prefix} in the place of OLD, or --replace-prefix '' "
                "to put it in front of them"
            )
        else:
            lines.append("Correct the source, or leave a path alone with --exclude GLOB")
        return "\n".join(lines)


def _is_bookkeeping(name: str) -> bool:
    """Return whether a hidden name belongs to git or to a mounted ConfigMap, and not to a user."""
    return name.startswith((".git", "..")) or name == ".keep"


def _display(key: bytes) -> str:
    return escape(shorten(key))
