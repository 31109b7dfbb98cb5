"""Sort the keys under a prefix into those that a plan manages, and those that it leaves alone.

Locks, queues and schedules may live beside the settings, and change all the time. A plan's
transaction must notice every change of a managed key and none of theirs, so it has to know where
they are.
"""

from collections.abc import Callable
from copy import copy

from dkv._errors import Code, Invalid
from dkv._limits import MAX_APPLY_KEYS, MAX_KEY_BYTES, MAX_TXN_KEYS
from dkv._protocol.ranges import KeyRange
from dkv._protocol.results import Item, WatchEvent
from dkv._running_work import NameFilter, classify_version
from dkv._text.escaping import quote_key
from dkv.client._engine import calls
from dkv.client._engine.page_options import PageOptions
from dkv.client._history.replay import Replay
from dkv.client._procedure import Procedure, call
from dkv.client._results import Page


def read_pages(
    prefix: bytes, names: NameFilter | None, options: PageOptions, visit: Callable[[Page], None]
) -> Procedure[None]:
    """List a prefix as of one revision, and pass over large folders that `names` leaves alone."""
    options["start"], options["end"] = KeyRange.under(prefix)
    options["full"] = True  # For the leases.
    while True:
        page = yield from call(calls.page(None, calls.LINEARIZABLE, options))
        options["revision"] = options.get("revision") or page.store_revision
        visit(page)
        if not page.token:
            return
        options["token"] = page.token
        found = names and page.items and names.find(page.items[-1].key)
        if found and len(found.keys.end) <= MAX_KEY_BYTES:
            options["start"] = found.keys.end
            del options["token"]


class Layout:
    """The keys under a prefix as of one revision. It is empty until `scan` has run.

    Args:
        prefix: The prefix.
        names: The names that are left alone.

    Attributes:
        revision: The revision of the scan.
        managed: The `mod_revision` of each managed key, in key order.
        leased: The keys that have a lease.
        records: The keys of schedules' records, as far as values have been read.
        once_leased: The keys that have been seen with a lease at any time.
        ignored: The ranges of hidden and excluded names in which keys have been seen at any time.
    """

    def __init__(self, prefix: bytes, names: NameFilter) -> None:
        self.keys = KeyRange.under(prefix)
        self.revision = 0
        self.managed: dict[bytes, int] = {}
        self.leased: set[bytes] = set()
        self.records: set[bytes] = set()
        self.once_leased: set[bytes] = set()
        self.ignored: set[KeyRange] = set()
        self._names = names

    def successor(self) -> Layout:
        """Return an empty layout that remembers where other keys have been seen."""
        layout = Layout(self.keys.start, self._names)
        layout.once_leased = self.once_leased.copy()
        layout.ignored = self.ignored.copy()
        return layout

    def with_leases_everywhere(self) -> Layout:
        """Return a copy that allows for leased keys between any two keys."""
        occupied = [*map(KeyRange.only, {*self.managed, *self.records}), *self.ignored]
        layout = copy(self)
        layout.once_leased = self.once_leased | {self.keys.start, *(keys.end for keys in occupied)}
        return layout

    def scan(
        self,
        revision: int = 0,
        on_managed: Callable[[Item], None] | None = None,
        *,
        keys_only: bool = False,
    ) -> Procedure[None]:
        """List the keys as of a revision, or the latest.

        Raises:
            Invalid: There are more keys than a transaction can check.
        """

        def visit(page: Page) -> None:
            self.revision = self.revision or page.store_revision
            for item in page.items:
                if self._add(item) and on_managed:
                    on_managed(item)
            self._check_size()

        self.revision = revision
        options = PageOptions(revision=revision, keys_only=keys_only)
        yield from read_pages(self.keys.start, self._names, options, visit)

    def find_change(self, after: int, through: int) -> Procedure[WatchEvent | None]:
        """Return the first change of a managed key between two revisions, and note the others.

        Raises:
            Compacted: The changes are no longer available.
        """
        replay = Replay(self.keys, after, through, prev_kv=True)
        while events := (yield from replay.read()):
            for event in events:
                if not self._is_named_alone(event.key):
                    versions = [item for item in (event.prev_kv, event) if item]
                    if not all(map(self._is_others, versions)):
                        return event
        return None

    def _add(self, item: Item) -> bool:
        """Record an existing key, and return whether it is managed."""
        if self._is_named_alone(item.key):
            return False
        if self._is_leased_or_record(item):
            if item.lease:
                self.leased.add(item.key)
            return False
        self.managed[item.key] = item.mod_revision
        return True

    def _is_named_alone(self, key: bytes) -> bool:
        if names := self._names.find(key):
            self.ignored.add(names.keys)
        return names is not None

    def _is_others(self, version: Item) -> bool:
        return version.value is None or self._is_leased_or_record(version)

    def _is_leased_or_record(self, item: Item) -> bool:
        if kind := classify_version(item):
            (self.once_leased if kind == "leased" else self.records).add(item.key)
        return bool(kind)

    def _check_size(self) -> None:
        prefix = quote_key(self.keys.start)
        if len(self.managed) > MAX_APPLY_KEYS:
            raise Invalid(
                Code.TXN_TOO_LARGE,
                f"there are more than {MAX_APPLY_KEYS:,} keys under {prefix}, which is the limit "
                "for one deployment; deploy its folders one by one, or exclude some",
            )
        others = max(len(self.managed) + len(self.leased), len(self.records) + len(self.ignored))
        if others > MAX_TXN_KEYS:
            raise too_many_others_error(self.keys.start)


def too_many_others_error(prefix: bytes) -> Invalid:
    """Return the error for a layout that one transaction cannot check."""
    return Invalid(
        Code.TXN_TOO_LARGE,
        f"there are too many leased keys, schedules, queues or excluded keys under "
        f"{quote_key(prefix)} to check in one transaction; exclude their folders",
    )
