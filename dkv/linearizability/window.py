"""Finds the shortest part of a history that no order explains, and describes it.

Operations are left out one after the other, and the search must still fail. Leaving out must not
create a failure: a get looks wrong without the put that it read. A read can simply be left out. A
write that is left out counts as one that may have happened at any time or never. If no order
exists even so, none exists for the whole history.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from dkv.linearizability.model import ABSENT, KeyState
from dkv.linearizability.operation import Operation
from dkv.linearizability.search import KeyVerdict, ends, search

_STATES_MAX = 2_000  # per search; if one gives up, its operations are kept
_STATES_TOTAL = 40_000
_SEARCHES_MAX = 2_000
_SHOWN_MAX = 40
_LONG = 64  # operations; from a longer history the beginning is cut off first
_STARTS_MAX = 4


class Window(NamedTuple):
    """`others` is how many other writes of the key were left out. `before` has the possible states
    of the key at the beginning."""

    message: str
    operations: tuple[Operation, ...]
    others: int = 0
    before: tuple[KeyState, ...] = (ABSENT,)


def shortest(operations: Sequence[Operation], blocked_at: int) -> Window:
    """Return the shortest part that fails. No order was left at the time `blocked_at`."""
    begun = [o for o in operations if o.call <= blocked_at]
    early = [o for o in begun if not (o.observes and (o.ret is None or o.ret > blocked_at))]
    kept, before = _without_head(sorted(early, key=lambda o: (o.call, o.ret or 0)))
    left = _Reduction(kept, before).reduce()
    loose = sum(not o.observes for o in kept) - sum(not o.observes for o in left)
    return Window("No order of these explains every answer:", tuple(left), loose, before)


def _without_head(operations: list[Operation]) -> tuple[list[Operation], tuple[KeyState, ...]]:
    """Cut off the beginning of a long history, at a moment when no operation was pending. Returns
    the rest, and the possible states of the key at that moment. Writes with an unknown outcome
    stay, because they may happen at any later time."""
    back = 1
    quiet = _quiet(operations) if len(operations) > _LONG else []
    while back <= len(quiet):
        head = operations[: quiet[-back]]
        tail = operations[quiet[-back] :]
        starts = ends(head) or []
        kept = [o for o in head if not o.is_known and o.op != "get"] + tail
        if 0 < len(starts) <= _STARTS_MAX:
            outcome = search(kept, (), _STATES_MAX, starts)
            if outcome.verdict is KeyVerdict.NOT_LINEARIZABLE:
                return kept, tuple(starts)
        back *= 2
    return operations, (ABSENT,)


def _quiet(operations: list[Operation]) -> list[int]:
    """Return the positions at which every answered operation before had ended."""
    found = []
    latest = -1
    for place, operation in enumerate(operations):
        if place and operation.call > latest:
            found.append(place)
        latest = max(latest, operation.ret or -1)
    return found


class _Reduction:
    """Leaves out halves, quarters and at last single operations, while the rest still fails."""

    def __init__(self, operations: list[Operation], starts: tuple[KeyState, ...]) -> None:
        self._kept = operations
        self._starts = starts
        self._loose: list[Operation] = []
        self._states = 0
        self._searches = 0

    def reduce(self) -> list[Operation]:
        """Leave out reads first, so that the rest shows the writes that the last read
        contradicts."""
        for reads_only in (True, False):
            size = max(len(self._kept) // 2, 1)
            while self._has_patience():
                changed = self._sweep(size, reads_only)
                if size == 1 and not changed:
                    break
                size = max(size // 2, 1)
        return self._kept

    def _sweep(self, size: int, reads_only: bool) -> bool:
        """Leave out parts of this size, beginning with the oldest, which are needed least."""
        changed = False
        start = 0
        while start < len(self._kept) and self._has_patience():
            part = self._kept[start : start + size]
            stays = [o for o in part if reads_only and not o.observes]
            kept = self._kept[:start] + stays + self._kept[start + size :]
            loose = self._loose + [o for o in part if not reads_only and not o.observes]
            if len(stays) < len(part) and self._fails(kept, loose):
                self._kept = kept
                self._loose = loose
                changed = True
                start += len(stays)
            else:
                start += size
        return changed

    def _fails(self, kept: list[Operation], loose: list[Operation]) -> bool:
        outcome = search(kept, loose, _STATES_MAX, self._starts)
        self._states += outcome.states * (1 + len(loose) // 50)  # each state tries each loose one
        self._searches += 1
        return outcome.verdict is KeyVerdict.NOT_LINEARIZABLE

    def _has_patience(self) -> bool:
        return self._states < _STATES_TOTAL and self._searches < _SEARCHES_MAX


# -- in words ------------------------------------------------------------------------------------
def describe(window: Window) -> Iterator[str]:
    """Describe the window in lines. Times count from the first operation shown. Of a long window
    the last operations are shown, because that is where the answers stop fitting."""
    yield window.message
    if window.before != (ABSENT,):
        yield f"  before, the key is {' or '.join(_key(state) for state in window.before)}"
    shown = window.operations[-_SHOWN_MAX:]
    if len(shown) < len(window.operations):
        hidden = len(window.operations) - len(shown)
        yield f"  … {hidden:,} earlier operations of this key, which may be needed too"
    begin = min(o.call for o in shown)
    rows = [(_who(o), _when(o, begin), _what(o)) for o in shown]
    widths = [max(len(row[column]) for row in rows) for column in range(2)]
    for who, when, what in rows:
        yield f"  {who:{widths[0]}}  {when:{widths[1]}}  {what}"
    if window.others:
        writes = "write" if window.others == 1 else "writes"
        yield (
            f"(this holds whatever {window.others:,} other {writes} of the key did that began "
            "before its end)"
        )


def _who(o: Operation) -> str:
    return f"client {o.client}" + (f" at {o.node}" if o.node else "")


def _when(o: Operation, begin: int) -> str:
    end = "?" if o.ret is None else f"{o.ret - begin:,}"
    return f"{o.call - begin:,} to {end}"


def _what(o: Operation) -> str:
    message = _ASKED[o.op](o)
    if o.op == "delete" and o.expected is not None:
        message += f" {_at(o.expected)}"
    if not o.is_known:
        return f"{message}: outcome unknown"
    return message + _answered(o)


_ASKED = {
    "get": lambda o: f"get {_value(o.key)}",
    "put": lambda o: f"put {_value(o.key)} = {_value(o.value)}",
    "append": lambda o: f"append to {_value(o.key)}: {_value(o.value)}",
    "delete": lambda o: f"delete {_value(o.key)}",
    "cas": lambda o: f"put {_value(o.key)} = {_value(o.value)} if it is {_value(o.source)}",
    "cap": lambda o: f"put {_value(o.key)} = {_value(o.value)} {_at(o.expected)}",
}


def _at(expected: int | None) -> str:
    return f"if it is at revision {expected}" if expected else "if it is absent"


def _answered(o: Operation) -> str:
    if o.op == "get":
        message = f": {_value(o.out)}"
    elif not o.ok:
        message = ": refused, it was not"
    elif o.found is not None:
        message = ": done" if o.found else ": there was nothing"
    else:
        message = ": done"
    if o.revision:
        message += f", revision {o.revision}"
    elif o.revision == 0 and not o.ok:
        message += ", but absent"
    return message + (f" (store {o.store})" if o.store is not None else "")


def _key(state: KeyState) -> str:
    at = f" at revision {state.revision}" if state.revision and state.value is not None else ""
    return _value(state.value) + (at if state.exact else "")


def _value(value: bytes | None) -> str:
    """Escape the bytes, because anybody may have written them, and they must not control a
    terminal."""
    if value is None:
        return "nothing"
    text = ascii(value.decode("utf-8", "backslashreplace"))
    return text if len(text) <= 60 else f"{text[:40]}…{text[-16:]} ({len(value)} bytes)"
