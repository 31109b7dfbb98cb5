"""Chooses the keys that the `take` operations of one transaction mark.

This reads only the in-memory indexes. As for a `get`, the result holds a placeholder, and the node
that responds adds the keys and their values (`reads/taken_keys.py`).
"""

from collections.abc import Container, Iterator
from heapq import merge
from itertools import permutations

from msgspec import Struct

from dkv._errors import Code
from dkv._limits import MAX_TAKE_BYTES, MAX_TXN_KEYS, MAX_TXN_TAKES
from dkv._protocol import ops
from dkv_actors.core.kv.key_index import value_size
from dkv_actors.core.kv.response import OperationRejectedError
from dkv_actors.core.kv.state import State

_VISITED_KEY_US = 2


class TakePlaceholder(Struct, frozen=True, array_like=True, gc=False):
    """What a session caches of a `TakeResult`. The field order is part of the storage format.

    Attributes:
        first_change: The sub-revision of the first marker.
        count: The number of markers.
        next: As in `TakeResult`, like the remaining attributes.
    """

    first_change: int
    count: int
    next: bytes | None
    ttl_ms: int
    timestamp_ms: int


class KeyChooser:
    """Finds free keys. The limits on their number, size and search apply to all calls together.

    Args:
        state: The state before the transaction.
        changed: The keys that the transaction has changed so far.
    """

    def __init__(self, state: State, changed: Container[bytes]) -> None:
        self._state = state
        self._changed = changed
        self._call_count = 0
        self._chosen_count = 0
        self._chosen_bytes = 0
        self._skipped_count = 0

    def choose(self, op: ops.Take, may_take: bool) -> tuple[list[bytes], bytes | None]:
        """Return the names of the keys to mark, and `TakeResult.next`.

        Raises:
            OperationRejectedError: Two of its prefixes overlap, or there are too many calls.
        """
        markers = op.markers
        for first, second in permutations(filter(None, (*op.prefixes, markers, op.notes)), 2):
            if first.startswith(second):
                raise OperationRejectedError(Code.INVALID)
        # Each result may contain a long name, and must fit into the session's cache.
        self._call_count += 1
        if self._call_count > MAX_TXN_TAKES:
            raise OperationRejectedError(Code.TXN_TOO_LARGE)
        leased = self._state.leased_keys.lease_by_key
        names: list[bytes] = []
        next_name = None
        skipped_count = 0
        for name, key in merge(*[self._list_names(prefix, op.start) for prefix in op.prefixes]):
            if markers + name in leased or self._is_changed(op, name) or name in names[-1:]:
                if self._skipped_count + skipped_count < MAX_TXN_KEYS:
                    skipped_count += 1
                    continue
            elif may_take and not b"" < op.end <= name and self._admit(op, name, key):
                names.append(name)
                continue
            next_name = name
            break
        self._skipped_count += skipped_count
        self._state.budget.charge((skipped_count + len(names)) * _VISITED_KEY_US)
        return names, next_name

    def _list_names(self, prefix: bytes, start: bytes) -> Iterator[tuple[bytes, bytes]]:
        for key in self._state.keys.live.iter_from(prefix + start):
            if not key.startswith(prefix):
                return
            yield key[len(prefix) :], key

    def _is_changed(self, op: ops.Take, name: bytes) -> bool:
        changed = self._changed
        return (
            op.markers + name in changed
            or op.prefix + name in changed
            or (bool(op.second_prefix) and op.second_prefix + name in changed)
        )

    def _admit(self, op: ops.Take, name: bytes, key: bytes) -> bool:
        """Count a key towards the limits, or return False if it exceeds them."""
        if self._chosen_count >= op.limit:
            return False
        index = self._state.key_index
        size = len(key) + value_size(index[key])
        if op.notes:
            size += value_size(index.get(op.notes + name))
        if self._chosen_count and self._chosen_bytes + size > MAX_TAKE_BYTES:
            return False
        self._chosen_count += 1
        self._chosen_bytes += size
        return True
