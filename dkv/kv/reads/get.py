"""Answer gets of the present state."""

from dkv.errors import Code
from dkv.kv.key_index import ABSENT, is_live, latest_id
from dkv.kv.state import State
from dkv.limits import MAX_DETAILED_ERRORS
from dkv.messages.entries import Caller
from dkv.packing import new_packer, pack, pack_array_header
from dkv.protocol.ops import Get

ANSWER_BYTES_PER_US = 100  # as work: so a turn's answers have about 1 MiB
_DENIAL_US = 20  # of work, mostly the gateway's, which builds an error for each
_NIL = pack(None)
_pack = new_packer()


def get(state: State, ops: tuple[Get, ...], caller: Caller, end_us: int) -> tuple[bytes, int]:
    """Answer gets until `state.budget.spent_us` reaches `end_us`, but at least one. Returns the packed
    answer, and how many of the last gets it lacks."""
    index = state.key_index
    cache = state.get_cache
    parts: list[bytes] = []
    check = state.access.check
    errors: list[tuple[int, int, int, str]] = []
    for op in ops:
        key = op.key
        latest = index.get(key)
        if denial := check(caller, op):
            why = denial.message() if len(errors) < MAX_DETAILED_ERRORS else ""
            errors.append((len(parts), int(Code.DENIED), 0, why))
            state.budget.charge(_DENIAL_US + len(why) // 4)
            latest = ABSENT
        packed = cache.get(key, latest)
        if packed is None:
            packed = _NIL
            if is_live(latest):
                packed = _pack(state.version(latest_id(latest)).to_get_result())
                cache.put(key, latest, packed)
        parts.append(packed)
        state.budget.charge(1 + len(packed) // ANSWER_BYTES_PER_US)
        if state.budget.spent_us >= end_us:
            break
    # As `pack_response`, from packed results.
    start = (
        b"\x93"
        + (_pack(errors) if errors else _NIL)
        + _pack(state.revision)
        + pack_array_header(len(parts))
    )
    return start + b"".join(parts), len(ops) - len(parts)
