"""Holds a directory against what git says it is, in its checkout and in any nested ones.

Edits, deletions and new files are deliberate, and `git status` shows them. Any other difference
from the index is undone (see `git_conversions`) or reported.
"""

import os
import unicodedata
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from dkv._git.command import Git, find_checkout, has_repository
from dkv._text.escaping import printable
from dkv_services.admin.import_export.directory_walk import (
    DirectoryListing,
    DirectoryWalk,
    display_path,
    skip_path,
)
from dkv_services.admin.import_export.file_reader import SourceFile
from dkv_services.admin.import_export.git_conversions import Conversions, UnusableFileError
from dkv_services.admin.import_export.git_index import GitIndex, IndexEntry, advise, read_entries
from dkv_services.admin.import_export.source_items import Remark, SkippedItem, SourceError
from dkv_services.admin.import_export.stand_ins import is_missing_submodule

_IGNORED_REASON = "git ignores it; leave it out with --exclude, or take it with --ignored"
_UNMERGED_REASON = "has an unresolved conflict; resolve it and add it to git, or abort the merge"
_SPELLING_REASON = (
    "git and the disk differ in the case or the Unicode form of this name; rename it as in git, or "
    "if git has both names, use a file system that tells them apart"
)
_UPDATE_SUBMODULES = "submodule update --init --recursive"


class _Checkout:
    def __init__(self, git: Git) -> None:
        self.index = GitIndex(git)
        self.conversions = Conversions(self.index)

    def check_rebase(self) -> None:
        """Raise `SourceError` if a rebase has stopped. The files may lack its remaining commits."""
        git = self.index.git
        repository = Path(os.fsdecode(git.run("rev-parse", "--absolute-git-dir")))
        if any((repository / name).exists() for name in ("rebase-merge", "rebase-apply/rebasing")):
            conflicts = [path for path, entry in self.index.entries.items() if entry.is_unmerged]
            cause = f" at a conflict in {display_path(conflicts[0])}" if conflicts else ""
            raise SourceError(
                f"a rebase has stopped{cause}, so the files may lack some commits; finish it with "
                f"{advise(git, 'rebase --continue')}, or run {advise(git, 'rebase --abort')}"
            )


class _Place(NamedTuple):
    """Where a real directory is, as git sees it.

    Attributes:
        checkout: The innermost one, if git can be asked about it.
        folder: The directory's path in its index.
        problem: Why nothing in the directory can be used, or "".
        ignored_directory: The outermost directory around it in which git ignores all files, or "".
    """

    checkout: _Checkout | None = None
    folder: str = ""
    problem: str = ""
    ignored_directory: str = ""


class Checkouts:
    """Checks what a walk finds. Its methods raise `SourceError` if no file can be trusted.

    Args:
        walk: Tells which names are left out. Those are never reported.
        include_ignored: Accept the files that git ignores.
    """

    def __init__(self, walk: DirectoryWalk, *, include_ignored: bool) -> None:
        self._walk = walk
        self._include_ignored = include_ignored
        self._places: dict[str, _Place] = {}
        self._remarks: list[Remark] = []

    def take_remarks(self) -> list[Remark]:
        """Return a remark for each checkout, since the last call, about which git does not tell."""
        remarks = self._remarks
        self._remarks = []
        return remarks

    def prune(self, listing: DirectoryListing) -> list[SkippedItem]:
        """Remove from a listing what must not be read. Report that, and what the disk lacks."""
        try:
            return self._prune(self._locate(listing.real_path), listing)
        except OSError as error:
            raise _git_failure(error) from None

    def restore(self, file: SourceFile) -> bytes | SkippedItem:
        """Return the content that a clean checkout has for a file, or why it cannot be used."""
        try:
            place = self._locate(file.real_directory)
            # `prune` has seen the name, but a link leads elsewhere.
            if reason := place.problem or self._check_name(place, file.real_name):
                target = self._display(os.path.join(file.real_directory, file.real_name))
                return skip_path(file.relative_path, f"symlink points to {target}: {reason}")
            path = place.folder + file.real_name
            if place.checkout and place.checkout.index.lists(path):
                return place.checkout.conversions.restore(path, file.content)
        except UnusableFileError as error:
            return skip_path(file.relative_path, str(error))
        except OSError as error:
            raise _git_failure(error) from None
        return file.content

    # -- the entries of a directory --------------------------------------------------------------
    def _prune(self, place: _Place, listing: DirectoryListing) -> list[SkippedItem]:
        problem = place.problem
        if not problem and is_missing_submodule(listing):
            problem = f"submodule is not checked out; run `git {_UPDATE_SUBMODULES}`"
        if problem:
            listing.files.clear()
            listing.subdirectories.clear()
            return [skip_path(listing.relative_path, problem)]
        problems: list[SkippedItem] = []
        reasons: dict[str, str] = {}
        if place.checkout:
            problems, misspelt = self._find_missing(place.checkout.index, place.folder, listing)
            reasons = dict.fromkeys(misspelt, _SPELLING_REASON)
        elif not place.ignored_directory:
            return []
        links = [name for name in listing.subdirectories if _is_link(listing, name)]
        for name in listing.files + links:
            if reason := self._check_name(place, name) or _check_link(place, listing, name):
                reasons.setdefault(name, reason)
        for names in (listing.files, listing.subdirectories):
            names[:] = [name for name in names if name not in reasons]
        ignored = place.ignored_directory  # It may have thousands of files.
        group = f"git ignores {self._display(ignored)}" if ignored else ""
        path = listing.relative_path
        return problems + [skip_path(path + name, text, group) for name, text in reasons.items()]

    def _check_name(self, place: _Place, name: str) -> str:
        is_ignored = bool(place.ignored_directory)
        if place.checkout:
            index = place.checkout.index
            entry = index.entries.get(place.folder + name)
            if entry and entry.is_unmerged:
                return _UNMERGED_REASON
            is_ignored = is_ignored or not (entry or index.lists(place.folder + name))
        return _IGNORED_REASON if is_ignored and not self._include_ignored else ""

    def _find_missing(
        self, index: GitIndex, folder: str, listing: DirectoryListing
    ) -> tuple[list[SkippedItem], list[str]]:
        """Return what the disk lacks by accident, and its names that git spells differently."""
        left_out = listing.hidden + listing.excluded
        present = {*listing.files, *listing.subdirectories, *left_out}
        present.update(f"{name}/" for name in listing.subdirectories + left_out)
        missing = sorted(index.tracked_names(folder) - present)
        if not missing:
            return [], []
        names_by_folded = {_fold(name): name for name in listing.files + listing.subdirectories}
        problems = []
        misspelt = []
        for name in missing:
            bare_name = name.removesuffix("/")
            twin = names_by_folded.get(_fold(bare_name), bare_name)
            if twin != bare_name and (
                index.is_enabled("core.ignorecase") or os.path.lexists(listing.entry(name).path)
            ):
                misspelt.append(twin)
                continue
            for path in index.tracked_paths(folder + name):
                relative_path = listing.relative_path + path[len(folder) :]
                suffix = "/" if index.entries[path].is_submodule else ""
                reason = _why_missing(index, path)
                if reason and not self._walk.leaves_out(relative_path + suffix):
                    problems.append(skip_path(relative_path, reason, reason))
        return problems, misspelt

    # -- finding the checkouts -------------------------------------------------------------------
    def _locate(self, directory: str) -> _Place:
        """Return the place of the walk's root, or of a real directory below it."""
        if not self._places:
            self._places[self._walk.root] = self._locate_root()
        unknown = []
        while directory not in self._places:
            unknown.append(directory)
            directory = os.path.dirname(directory)
        place = self._places[directory]
        for directory in reversed(unknown):
            place = self._places[directory] = self._enter(place, directory)
        return place

    def _locate_root(self) -> _Place:
        git = find_checkout(self._walk.root)
        if not git or not (top := self._find_top(git)):
            return _Place()
        _check_superprojects(top)
        checkout = _Checkout(git)
        if checkout.index.is_wholly_ignored():
            return _Place()
        checkout.check_rebase()
        return _Place(checkout)

    def _enter(self, parent: _Place, directory: str) -> _Place:
        path = parent.folder + os.path.basename(directory)
        place = parent._replace(folder=f"{path}/")
        if place.problem:
            return place
        if parent.checkout:
            index = parent.checkout.index
            if index.lists_files_in(place.folder):
                return place
            entry = index.entries.get(path)
            if entry and entry.is_submodule:
                place = place._replace(problem=_check_submodule(index.git, path, entry))
            elif not (index.lists(place.folder) or place.ignored_directory):
                place = place._replace(ignored_directory=directory)
        if place.problem or not has_repository(directory):
            return place
        git = Git(directory)
        if self._find_top(git) != directory:
            return place._replace(checkout=None)
        checkout = _Checkout(git)
        checkout.check_rebase()
        return place._replace(checkout=checkout, folder="")

    def _find_top(self, git: Git) -> str:
        """Return the top of a checkout. If git is missing or distrusts it, say so and return ""."""
        try:
            output = git.run("rev-parse", "--is-inside-work-tree", "--show-toplevel")
            is_inside, _break, top = os.fsdecode(output).partition("\n")
            if is_inside == "true":
                return os.path.realpath(top)
            cause = "the repository's files are elsewhere"
        except TimeoutError:
            raise
        except OSError as error:
            cause = "git is not installed" if isinstance(error, FileNotFoundError) else str(error)
        text = (
            f"warning: cannot ask git about {git.directory}, so files that it ignores or has not "
            f"checked out go unnoticed: {cause}"
        )
        self._remarks.append(Remark(printable(text)))
        return ""

    def _display(self, real_path: str) -> str:
        return display_path(os.path.relpath(real_path, self._walk.root))


def _check_link(place: _Place, listing: DirectoryListing, name: str) -> str:
    """Return why a link must not be followed although git shows no change, or ""."""
    if place.checkout:
        entry = place.checkout.index.entries.get(place.folder + name)
        if entry and entry.flag and _is_link(listing, name):
            target = os.fsencode(os.readlink(listing.entry(name).path))
            try:
                place.checkout.conversions.check_flag(place.folder + name, target)
            except UnusableFileError as error:
                return str(error)
    return ""


def _why_missing(index: GitIndex, path: str) -> str:
    """Return why a tracked path is not on the disk, or "" if the user has deleted it."""
    entry = index.entries[path]
    if entry.is_unmerged:
        return _UNMERGED_REASON
    if entry.flag == "skip-worktree" and index.is_enabled("core.sparsecheckout"):
        return f"the sparse checkout lacks it; run {advise(index.git, 'sparse-checkout disable')}"
    if entry.is_submodule:
        return _check_submodule(index.git, path, entry)
    if entry.flag:
        command = advise(index.git, "checkout --ignore-skip-worktree-bits", path)
        return f"is missing, but is marked {entry.flag}; run {command}"
    return ""


def _check_submodule(git: Git, path: str, entry: IndexEntry) -> str:
    """Return why a submodule is not as its superproject records it, or ""."""
    directory = os.path.join(git.directory, path)
    update = advise(git, _UPDATE_SUBMODULES, path)
    if entry.is_unmerged:
        return _UNMERGED_REASON
    if not has_repository(directory):
        return f"submodule is not checked out; run {update}"
    with suppress(OSError):  # Reading the submodule's own index says why git fails.
        if Git(directory).run("rev-parse", "-q", "--verify", "HEAD").decode() != entry.object_id:
            return (
                f"submodule is at another commit than git records; run {update}, or keep this one "
                f"with {advise(git, 'add', path)}"
            )
    return ""


def _check_superprojects(top: str) -> None:
    """Raise `SourceError` if a checkout is in a submodule that is at another commit."""
    for directory in Path(top, "file").parents[:-1]:
        if has_repository(directory) and (git := find_checkout(str(directory.parent))):
            with suppress(OSError):  # An unrelated repository may be broken or distrusted.
                name = directory.name
                entry = read_entries(git, name).get(name)
                if entry and entry.is_submodule and (reason := _check_submodule(git, name, entry)):
                    raise SourceError(f"{printable(str(directory))}: {reason}")


def _git_failure(error: OSError) -> SourceError:
    return SourceError(
        f"cannot compare the directory with its checkout: {printable(str(error))}; repair the "
        "checkout, or clone it again"
    )


def _is_link(listing: DirectoryListing, name: str) -> bool:
    return os.path.islink(listing.entry(name).path)


def _fold(name: str) -> str:
    return unicodedata.normalize("NFD", name).casefold()
