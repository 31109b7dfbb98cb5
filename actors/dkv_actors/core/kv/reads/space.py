"""The `space` operation, which reports storage usage by key prefix, like `du`.

The operation scans the stored versions in id order, and groups keys by their leading path
components, such as `a/b/`. Each page covers a bounded part of the scan, and the client adds up the
pages. No request runs for long, and the replica keeps no state between pages.

The result is only informational: keys written during the scan may be counted partly or not at all.
"""

from typing import NamedTuple

from dkv._errors import Code
from dkv._limits import INT_MAX, MAX_LIST_BYTES
from dkv._packing import pack, unpack
from dkv._protocol import ops
from dkv._protocol.errors import InvalidRequestError
from dkv._protocol.results import SpaceResult, SpaceRow, add_space
from dkv_actors.core.kv.key_index import latest_id
from dkv_actors.core.kv.response import pack_response
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.steps import STEP_US, Steps
from dkv_actors.core.kv.store import SLICE_BYTES
from dkv_actors.core.kv.version import Version

MAX_SPACE_PREFIXES = 1_000  # Key prefixes per page of a space usage report.

_SEPARATOR = b"/"
_SCANNED_BYTES_PER_PAGE = 2 * MAX_LIST_BYTES
_US_PER_MATCH = 2  # The time to add one version to its row.


class _SpaceToken(NamedTuple):
    """The version ids left to scan, and the cluster's nonce."""

    after_id: int
    through_id: int
    nonce: bytes = b""

    def pack(self) -> bytes:
        return pack(self if self.nonce else (self.after_id, self.through_id))


def read_space_usage(state: State, op: ops.Space) -> Steps[bytes]:
    """Return the serialized response with the usage found in the next part of the scan.

    Raises:
        InvalidRequestError: The page token is malformed or belongs to another cluster.
    """
    after_id = -1
    through_id = state.last_id
    if op.token:
        token = _unpack_token(op.token)
        state.check_nonce(token.nonce)
        after_id = token.after_id
        through_id = token.through_id
    rows: dict[bytes, SpaceRow] = {}
    next_token = b""
    scanned_bytes = 0
    while versions := state.store.scan(after_id, SLICE_BYTES, through_id):
        matches = [version for version in versions if version.key.startswith(op.prefix)]
        # Scanning SLICE_BYTES takes about STEP_US, but a slice may hold over 1,000 small versions.
        state.budget.charge(STEP_US + len(matches) * _US_PER_MATCH)
        for version in matches:
            add_space(rows, _usage(state, _group_prefix(version.key, op), version))
        after_id = versions[-1].id
        scanned_bytes += SLICE_BYTES
        if scanned_bytes >= _SCANNED_BYTES_PER_PAGE or len(rows) >= MAX_SPACE_PREFIXES:
            # A restored cluster has another nonce, and rejects this token.
            next_token = _SpaceToken(after_id, through_id, state.incarnation.nonce).pack()
            break
        yield
    page = SpaceResult([rows[prefix] for prefix in sorted(rows)], next_token)
    return pack_response(state.revision, [page])


def _group_prefix(key: bytes, op: ops.Space) -> bytes:
    """Return the requested prefix, extended by up to `op.depth` of the key's directories."""
    *directories, _basename = key.removeprefix(op.prefix).split(_SEPARATOR)
    return op.prefix + _SEPARATOR.join([*directories[: op.depth], b""])


def _usage(state: State, prefix: bytes, version: Version) -> SpaceRow:
    size = len(version.key) + len(version.value or b"")
    is_latest = latest_id(state.key_index.get(version.key)) == version.id
    if is_latest and version.value is not None:
        return SpaceRow(prefix, key_count=1, live_bytes=size)
    return SpaceRow(prefix, history_bytes=size)


def _unpack_token(packed: bytes) -> _SpaceToken:
    try:
        token = _SpaceToken(*unpack(packed, max_array_len=3, max_map_len=0, max_ext_len=0))
    except (ValueError, TypeError) as error:
        raise InvalidRequestError(Code.BAD_REQUEST, "invalid page token") from error
    has_integers = type(token.after_id) is int and type(token.through_id) is int
    if not has_integers or not 0 <= token.after_id <= token.through_id <= INT_MAX:
        raise InvalidRequestError(Code.BAD_REQUEST, "invalid page token")
    return token
