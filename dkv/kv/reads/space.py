"""Answer `space` requests: number of keys, live bytes and bytes of history, by prefix.

Keys are grouped by the first levels of their names (`a/b/`). All versions are read in the order in
which they were written, one slice per step. A part of the answer ends after a limited number of
bytes or groups, and its token says where the next part begins. So no request keeps the state
machine busy for long, and nothing is remembered between two parts.

Keys that are written meanwhile may be counted partly or not at all: the answer is for people.
"""

from typing import Any

from dkv.errors import Code
from dkv.kv.key_index import latest_id
from dkv.kv.response import pack_response
from dkv.kv.state import State
from dkv.kv.steps import STEP_US, Steps
from dkv.kv.store import SLICE_BYTES
from dkv.kv.version import last_compacted_id
from dkv.limits import INT_MAX, MAX_LIST_BYTES, MAX_SPACE_NAMES
from dkv.packing import pack, unpack
from dkv.protocol import ops
from dkv.protocol.errors import InvalidRequestError

_SEPARATOR = b"/"


def space_usage(state: State, op: ops.Space) -> Steps[bytes]:
    """Return the packed answer to `space`. Raises `InvalidRequestError`."""
    prefix = op.prefix
    after = -1
    through = last_compacted_id(state.revision)
    if op.token:
        after, through, nonce = _read_token(op.token)
        state.check_nonce(nonce)
    found: dict[bytes, list[int]] = {}  # group → keys, live bytes, bytes of history
    token = b""
    room = 2 * MAX_LIST_BYTES
    while versions := state.store.scan(after, through=through):
        state.budget.charge(STEP_US)
        for version in versions:
            key = version.key
            value = version.value
            if key.startswith(prefix):
                levels = key[len(prefix) :].split(_SEPARATOR)[:-1][: op.depth]
                counts = found.setdefault(prefix + _SEPARATOR.join([*levels, b""]), [0, 0, 0])
                is_latest = latest_id(state.key_index.get(key)) == version.id
                is_live = is_latest and value is not None
                counts[0] += is_live
                counts[1 if is_live else 2] += len(key) + len(value or b"")
        after = versions[-1].id
        room = room - SLICE_BYTES
        if room <= 0 or len(found) >= MAX_SPACE_NAMES:
            token = _pack_token(after, through, state.incarnation.nonce)
            break
        yield
    groups = [(name, *counts) for name, counts in sorted(found.items())]
    return pack_response(state.revision, ((groups, token),))


def _pack_token(after: int, through: int, nonce: bytes) -> bytes:
    """Pack a page token. A cluster without a nonce leaves that field out."""
    return pack((after, through, nonce) if nonce else (after, through))


def _read_token(token: bytes) -> tuple[int, int, Any]:
    """Return (id after which the part begins, last id, nonce). Raises `InvalidRequestError`."""
    try:
        after, through, *nonce = unpack(token, max_array_len=3, max_map_len=0, max_ext_len=0)
    except (ValueError, TypeError) as error:
        raise InvalidRequestError(Code.BAD_REQUEST, "`token` is not the token of a part") from error
    if type(after) is not int or type(through) is not int or not 0 <= after <= through <= INT_MAX:
        raise InvalidRequestError(Code.BAD_REQUEST, "`token` is not the token of a part")
    return after, through, nonce[0] if nonce else b""
