"""Decide which gaps in the history stop a revert, and find the exclusions that settle them."""

import codecs
import glob
from collections.abc import Sequence

from dkv._errors import Compacted
from dkv._protocol.long_history import Floor
from dkv._protocol.ranges import KeyRange
from dkv._running_work import NameFilter, classify_version
from dkv._text.advice import quote_argument
from dkv.client._engine import calls
from dkv.client._history.cuts import (
    BACKUP_ADVICE,
    compacted_error,
    covers,
    name_floor,
    shorten,
    summarize,
)
from dkv.client._procedure import Procedure, call_all
from dkv.client._results import HistoryCut

_FEW_PATTERNS = 5
_MAX_PATTERNS = 16


def find_harmful(
    floors: Sequence[Floor], names: NameFilter, revision: int
) -> Procedure[list[Floor]]:
    """Return the floors that may hide a setting's change between their start and `revision`.

    A key that is running work at that revision would be skipped, whatever it was before.
    """
    named = {floor: name_floor(floor) for floor in floors}
    left = [
        floor
        for floor, cut in named.items()
        if not names.leaves_all_alone(cut.prefix, cut.single_key)
    ]
    single = [floor for floor in left if named[floor].single_key]
    reads = [calls.get(floor.start, calls.LINEARIZABLE, revision) for floor in single]
    items = yield from call_all(reads)
    work = {KeyRange.only(item.key) for item in items if item and classify_version(item)}
    return [floor for floor in left if floor.keys not in work]


def refusal(
    prefix: bytes, revision: int, floors: Sequence[Floor], changed: Sequence[bytes]
) -> Compacted:
    """Return the error for a revert that lacks history for all but the `changed` keys."""
    start = summarize(KeyRange.under(prefix), floors)
    advice = BACKUP_ADVICE
    if patterns := _find_patterns(prefix, start.cuts, changed):
        advice = f"to revert the other keys, add `{format_exclusions(patterns)}`"
    elif start.cuts or changed:
        advice = f"revert the other keys or their folders one by one, or {advice}"
    return compacted_error(f"revision {revision}", start, advice)


def format_exclusions(patterns: Sequence[bytes]) -> str:
    """Return the options of dkvctl for some patterns."""
    return " ".join(f"--exclude {quote_argument(pattern, 'GLOB')}" for pattern in patterns)


def _find_patterns(
    prefix: bytes, cuts: Sequence[HistoryCut], changed: Sequence[bytes]
) -> list[bytes]:
    """Return a few patterns that cover the cuts, and are widened over no key that has changed."""
    widest: list[HistoryCut] = []
    for cut in cuts:
        if not (widest and covers(widest[-1], cut)):
            widest.append(cut)
    exact = [_to_pattern(prefix, cut) for cut in widest]
    if len(exact) > _FEW_PATTERNS:
        # The same name may be in many folders, such as a counter in that of each tenant.
        candidates = [sorted({*map(_last_part, exact)})]
        candidates += (
            [_to_pattern(prefix, cut) for cut in shorten(widest, count)]
            for count in (_FEW_PATTERNS, _MAX_PATTERNS)
        )
        for patterns in sorted(filter(_is_advisable, candidates), key=len):
            if not any(map(NameFilter(prefix, patterns).leaves_alone, changed)):
                return patterns
    return exact if _is_advisable(exact) else []


def _is_advisable(patterns: list[bytes]) -> bool:
    return len(patterns) <= _MAX_PATTERNS and not {b"/", b"/*", b"*"}.intersection(patterns)


def _to_pattern(prefix: bytes, cut: HistoryCut) -> bytes:
    path = glob.escape(cut.prefix.removeprefix(prefix))
    if cut.single_key or path.endswith(b"/"):
        return b"/" + path
    # A range may begin in the middle of a character, which nobody could type.
    _text, length = codecs.utf_8_decode(path, "surrogateescape", False)
    return b"/" + path[:length] + b"*"


def _last_part(pattern: bytes) -> bytes:
    return pattern[pattern.rfind(b"/", 0, -1) + 1 :]
