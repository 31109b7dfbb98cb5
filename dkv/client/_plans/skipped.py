"""Sort out the running work that a revert or a copy meets, and tell the user about it."""

from collections.abc import Callable, Iterable, Iterator, Sequence

from dkv._protocol.results import Item
from dkv._running_work import NameFilter, classify_version
from dkv._text.escaping import quote_key
from dkv.client._plans.plan import SkippedKey

_MAX_NAMED = 5


class Skipper:
    """Collects the running work and the excluded names under a prefix.

    Attributes:
        names: The filter for that prefix.
    """

    def __init__(self, prefix: bytes, exclude: Iterable[bytes] = ()) -> None:
        self.names = NameFilter(prefix, exclude)
        self._skipped: dict[bytes, SkippedKey] = {}

    @property
    def skipped(self) -> tuple[SkippedKey, ...]:
        """What has been skipped. A hidden folder is one entry, because a backlog may be long."""
        return tuple(self._skipped[key] for key in sorted(self._skipped))

    def skips(self, key: bytes, *versions: Item | None, author: str = "") -> bool:
        """Record a key and return True, if its name or one of these versions is running work."""
        kinds = {classify_version(version) for version in versions if version}
        found = self.names.find(key)
        if "leased" in kinds and not (found and found.reason == "excluded"):
            skipped = SkippedKey(key, "leased", author)
        elif found:
            skipped = SkippedKey(found.keys.start, found.reason, author)
        elif "schedule" in kinds:
            skipped = SkippedKey(key, "schedule", author)
        else:
            return False
        self._skipped[skipped.key] = skipped
        return True


def describe_skipped(
    skipped: Sequence[SkippedKey], verb: str, build_command: Callable[[bytes], str]
) -> Iterator[str]:
    """Yield a note for each kind of key that was skipped.

    Args:
        skipped: The skipped keys and folders.
        verb: What was done to the other keys, such as "revert".
        build_command: Returns the command that does this to a hidden folder.
    """
    folders, leased, records, excluded = (
        [each.key for each in skipped if each.reason == reason]
        for reason in ("hidden", "leased", "schedule", "excluded")
    )
    cut_folders = {each.key for each in skipped if each.is_cut}
    for folder in folders[:_MAX_NAMED]:
        advice = f"; to {verb} them too, even if jobs then run again, use `{build_command(folder)}`"
        if folder in cut_folders:
            advice = ", whose history does not reach back that far"
        yield f"skipped the hidden keys under {quote_key(folder)}{advice}"
    if rest := folders[_MAX_NAMED:]:
        yield f"skipped {_count(rest, 'more hidden folder')} ({_sample(rest)})"
    if leased:
        yield f"skipped {_count(leased, 'key')} attached to a lease ({_sample(leased)})"
    if records:
        yield f"skipped {_count(records, 'schedule record')} ({_sample(records)})"
    if excluded:
        yield f"skipped the changes of {_count(excluded, 'excluded name')} ({_sample(excluded)})"


def _count(keys: Sequence[bytes], noun: str) -> str:
    return f"{len(keys):,} {noun}{'' if len(keys) == 1 else 's'}"


def _sample(keys: Sequence[bytes]) -> str:
    return ", ".join(map(quote_key, keys[:_MAX_NAMED])) + (", …" if keys[_MAX_NAMED:] else "")
