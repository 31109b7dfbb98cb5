"""The source of an import: a directory, a JSON file, or standard input."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path

from dkv._host.files import FileError, input_name, open_input
from dkv_services.admin.import_export.directory_source import PRIVATE_KEY_REASON, FileReader
from dkv_services.admin.import_export.directory_walk import (
    HIDDEN_TARGET_REASON,
    DirectoryListing,
    DirectoryWalk,
    display_path,
)
from dkv_services.admin.import_export.json_entries import Base64Fields
from dkv_services.admin.import_export.json_source import read_json
from dkv_services.admin.import_export.source_items import (
    KeyMapping,
    NameSample,
    Remark,
    SizeLimits,
    SkippedItem,
    SourceError,
    SourceItem,
)

_NO_FILES_REASON = "the directory contains no files"
_ONLY_HIDDEN_REASON = "the directory contains no visible files, and hidden ones need --hidden"
_ADVICE_BY_REASON = {
    HIDDEN_TARGET_REASON: ", which only --hidden imports",
    PRIVATE_KEY_REASON: "; to store it anyway, use `dkvctl put KEY --file`",
}


class ImportSource:
    """Reads the keys to import. It knows nothing of the cluster but its size limits.

    Args:
        path: A directory, a JSON file, or `-` for standard input.
        mapping: Turns the source's keys into the keys to store.
        include_hidden: Also read the entries of a directory whose names start with a dot.
        base64_fields: Which strings of a JSON file are Base64, if the file is not to decide that.

    Attributes:
        mapping: The argument.
        total: The number of items other than remarks, from the first item on. None for a pipe.
    """

    def __init__(
        self,
        path: Path,
        mapping: KeyMapping,
        *,
        include_hidden: bool = False,
        base64_fields: Base64Fields | None = None,
    ) -> None:
        self.total: int | None = None
        self._path = path
        self.mapping = mapping
        self._include_hidden = include_hidden
        self._base64_fields = base64_fields

    def read(self, limits: SizeLimits) -> Iterator[SourceItem]:
        """Lazily read the items. Larger keys and values than `limits` allows are skipped.

        Raises:
            FileError: The source is empty, or cannot be used. Unless it is a pipe or changes while
                it is read, this happens before its first key.
        """
        read = self._read_directory if self._path.is_dir() else self._read_file
        try:
            yield from read(limits)
        except SourceError as error:
            raise FileError(f"{input_name(self._path)}: {error}") from None

    def _read_directory(self, limits: SizeLimits) -> Iterator[SourceItem]:
        # Listing the tree costs little beside reading it. It gives the total, and finds links that
        # multiply the paths before anything is written.
        self.total = 0
        hidden = NameSample()
        for listing in DirectoryWalk(self._path, include_hidden=self._include_hidden):
            if isinstance(listing, DirectoryListing):
                self.total += len(listing.files)
                for name in listing.hidden:
                    hidden.add(display_path(listing.relative_path + name))
            else:
                self.total += 1
        if hidden.count:
            entries = hidden.describe("hidden entry", "hidden entries")
            yield Remark(f"left out {entries}; hidden entries may hold secrets, and need --hidden")
        if not self.total:
            raise SourceError(_ONLY_HIDDEN_REASON if hidden.count else _NO_FILES_REASON)
        walk = DirectoryWalk(self._path, include_hidden=self._include_hidden)
        reader = FileReader(walk, self.mapping, limits)
        for listing in walk:
            for item in (
                reader.read(listing) if isinstance(listing, DirectoryListing) else [listing]
            ):
                yield _with_advice(item) if isinstance(item, SkippedItem) else item

    def _read_file(self, limits: SizeLimits) -> Iterator[SourceItem]:
        name = input_name(self._path)
        with open_input(self._path) as file:
            read = partial(read_json, file, name, self.mapping, limits, self._base64_fields)
            if file.seekable():
                # Check the whole file first, so that a truncated export writes nothing.
                start = file.tell()
                self.total = sum(not isinstance(item, Remark) for item in read())
                file.seek(start)
            yield from read()


def _with_advice(item: SkippedItem) -> SkippedItem:
    # Each file has to be dealt with by its name, so none is merely counted in a group.
    return SkippedItem(item.name, item.reason + _ADVICE_BY_REASON.get(item.reason, ""))
