"""What a backup repository can restore, judging by the names of its objects alone.

The agent cannot decrypt what it has uploaded, so names carry everything that is needed to resume,
to apply retention and to plan a restore. They reveal no keys or values:

    CLUSTER/REVISION-KIND-CREATED-aAFTER-iINDEX-tTERM-wLAST_WRITE-nMIN_WRITE-mMAX_WRITE-pACCESS.dkv

The name of an encrypted object ends with `-eRECIPIENTS.dkv.age`. `BackupObject` describes the
fields. TERM and MIN_WRITE are omitted if they are unknown.

A *timeline* consists of the objects of one history. If copies of a cluster have used the same
repository, their cluster id has *forked*, and each *branch* is a timeline (`lineage.py`).

A revision is restorable if contiguous segments lead to it from the revision of a base snapshot.
Segments may overlap, and a base's revision may lie inside a segment.
"""

import re
import sys
from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Sequence
from datetime import datetime
from enum import StrEnum
from functools import cached_property
from hashlib import blake2b
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

from dkv._unix_time import from_unix_ms, to_unix_ms
from dkv_services.backup.lineage import Lineage, TermLink, parse_link

_RECIPIENTS_TAG_BYTES = 4
_NUMBER = r"0|[1-9]\d{0,18}"
_NAME = re.compile(
    r"(?P<cluster>(?:[0-9a-f]{2})+)/(?P<revision>\d{16})-(?P<kind>[a-z]+)"
    rf"-(?P<created>\d{{8}}T\d{{6}}\.\d{{3}}Z)-a(?P<after>{_NUMBER})-i(?P<index>{_NUMBER})"
    rf"(?:-t(?P<term>[0-9a-f]+))?-w(?P<last_write>{_NUMBER})(?:-n(?P<min_write>[1-9]\d{{0,18}}))?"
    rf"-m(?P<max_write>{_NUMBER})-p(?P<access>[0-9a-f]*)"
    r"(?:\.dkv|-e(?P<recipients>[0-9a-f]+)\.dkv\.age)",
    re.ASCII,
)
_log_order = attrgetter("log_index", "revision")


class Kind(StrEnum):
    """What an object contains."""

    SNAPSHOT = "snapshot"  # A base snapshot, which is an ordinary backup file.
    CHANGES = "changes"  # A segment: all versions of a range of revisions.
    ACCESS = "access"  # The access rules.
    GAP = "gap"  # Nothing. It marks revisions that were compacted before the agent read them.


class BackupObject(NamedTuple):
    """An object in a repository, as described by its name. Times are in Unix milliseconds.

    Attributes:
        cluster: The cluster id.
        kind: What the object contains.
        after: A segment or a gap covers the revisions above this one. 0 for the other kinds.
        revision: The last revision covered. For access rules, the last one backed up by then.
        log_index: The index of the last applied log entry when the object was read from a node.
        created_ms: When that happened, by the agent's clock.
        last_write_ms: The time of the write at `revision` by the leader's clock, or 0 if unknown.
        max_write_ms: The latest time of any write in a segment. It exceeds `last_write_ms` only if
            the leaders' clocks stepped back.
        access_tag: Identifies the access rules at `log_index`.
        recipients_tag: Identifies the set of recipients. Empty if the object is not encrypted.
        size: The stored size in bytes, which is not part of the name.
        term: The id of the term that `log_index` belongs to.
        min_write_ms: The earliest time of any write in a segment, or 0 if unknown.
    """

    cluster: bytes
    kind: Kind
    after: int
    revision: int
    log_index: int
    created_ms: int
    last_write_ms: int = 0
    max_write_ms: int = 0
    access_tag: str = ""
    recipients_tag: str = ""
    size: int = 0
    term: str = ""
    min_write_ms: int = 0

    @property
    def name(self) -> str:
        """The object's name, relative to the repository's URL."""
        created = from_unix_ms(self.created_ms)
        suffix = f"-e{self.recipients_tag}.dkv.age" if self.is_encrypted else ".dkv"
        term = f"-t{self.term}" if self.term else ""
        min_write = f"-n{self.min_write_ms}" if self.min_write_ms else ""
        return (
            f"{self.cluster.hex()}/{self.revision:016}-{self.kind}"
            f"-{created:%Y%m%dT%H%M%S}.{self.created_ms % 1000:03}Z-a{self.after}-i{self.log_index}"
            f"{term}-w{self.last_write_ms}{min_write}-m{self.max_write_ms}"
            f"-p{self.access_tag}{suffix}"
        )

    @property
    def is_encrypted(self) -> bool:
        """Whether reading the object needs an identity."""
        return bool(self.recipients_tag)

    @property
    def time_ms(self) -> int:
        """The earliest time at which the cluster is known to have reached `revision`."""
        return max(self.max_write_ms, self.last_write_ms) or self.created_ms


def parse_name(name: str, size: int = 0) -> BackupObject | None:
    """Return the object with this name and size in bytes, or None if no agent wrote the name."""
    match = _NAME.fullmatch(name)
    if not match:
        return None
    try:
        kind = Kind(match["kind"])
        created = datetime.fromisoformat(match["created"])
    except ValueError:
        return None
    return BackupObject(
        cluster=bytes.fromhex(match["cluster"]),
        kind=kind,
        after=int(match["after"]),
        revision=int(match["revision"]),
        log_index=int(match["index"]),
        created_ms=to_unix_ms(created),
        last_write_ms=int(match["last_write"]),
        max_write_ms=int(match["max_write"]),
        # A week's segments share a few tags, so interning them saves megabytes.
        access_tag=sys.intern(match["access"]),
        recipients_tag=sys.intern(match["recipients"] or ""),
        size=size,
        term=sys.intern(match["term"] or ""),
        min_write_ms=int(match["min_write"] or 0),
    )


def tag_recipients(recipients: Iterable[str]) -> str:
    """Return the tag that identifies a set of age recipients, or "" if there are none."""
    text = " ".join(sorted(set(recipients)))
    return blake2b(text.encode(), digest_size=_RECIPIENTS_TAG_BYTES).hexdigest() if text else ""


class RestorableRange(NamedTuple):
    """Consecutive restorable revisions and their times in Unix milliseconds, all inclusive."""

    first_revision: int
    last_revision: int
    first_ms: int
    last_ms: int


class Chain(NamedTuple):
    """A base snapshot, and the segments to apply to it in order. They may overlap."""

    base: BackupObject
    segments: tuple[BackupObject, ...]

    @property
    def revision(self) -> int:
        """The last revision that the chain contains."""
        return (self.segments[-1] if self.segments else self.base).revision


class Branch(NamedTuple):
    """The objects, in log order, that only one timeline of a forked cluster has."""

    objects: list[BackupObject]

    @property
    def id(self) -> str:
        """The term of the first object, in which no other branch can have objects of its own."""
        return self.objects[0].term


class Timeline:
    """The objects of one history. All lists are in ascending order of revision.

    Attributes:
        cluster: The cluster id.
        branch: How it differs from the cluster's other timelines, or None if there is no fork.
        objects: All objects.
        bases: The base snapshots.
        segments: The segments.
        access_objects: The copies of the access rules.
        gaps: The gap markers.
    """

    def __init__(
        self, cluster: bytes, objects: Iterable[BackupObject], branch: Branch | None = None
    ) -> None:
        self.branch = branch
        self.cluster = cluster
        self.objects = sorted(objects, key=attrgetter("revision", "log_index", "created_ms"))
        self.bases = self._of_kind(Kind.SNAPSHOT)
        self.segments = self._of_kind(Kind.CHANGES)
        self.access_objects = self._of_kind(Kind.ACCESS)
        self.gaps = self._of_kind(Kind.GAP)

    def _of_kind(self, kind: Kind) -> list[BackupObject]:
        return [item for item in self.objects if item.kind is kind]

    @property
    def id(self) -> str:
        """The cluster id in hexadecimal, followed after a fork by the id of the branch."""
        return f"{self.cluster.hex()}-{self.branch.id}" if self.branch else self.cluster.hex()

    def matches(self, abbreviation: str) -> bool:
        """Return whether a text is the start or the end of `id` or of the cluster id."""
        text = abbreviation.lower()
        return (
            self.id.startswith(text) or self.id.endswith(text) or self.cluster.hex().endswith(text)
        )

    def ran_beside(self, other: Timeline) -> bool:
        """Return whether another cluster was backed up during the same period."""
        return (
            self.cluster != other.cluster
            and self.objects[0].created_ms < other.objects[-1].created_ms
            and other.objects[0].created_ms < self.objects[-1].created_ms
        )

    def may_follow(self, other: Timeline) -> bool:
        """Return whether this timeline may have writes or rules that are newer than `other`'s."""
        if self.cluster == other.cluster:
            return self.id != other.id  # The branches of a fork have no order.
        return self.revision >= other.revision or self.ran_beside(other)

    def without(self, excluded: Container[BackupObject]) -> Timeline:
        """Return the timeline without some objects."""
        objects = [item for item in self.objects if item not in excluded]
        return Timeline(self.cluster, objects, self.branch)

    @cached_property
    def dated_objects(self) -> dict[int, list[BackupObject]]:
        """The objects whose names tell when their revision was written, by that revision."""
        dated = (item for item in self.objects if item.last_write_ms)
        return {key: list(items) for key, items in groupby(dated, attrgetter("revision"))}

    def earliest_write_ms(self, segment: BackupObject) -> int:
        """Return a lower bound for the Unix times of a segment's writes."""
        if segment.min_write_ms:
            return segment.min_write_ms
        # The time of the preceding write stands in, unless a clock has visibly stepped back.
        previous = self.dated_objects.get(segment.after)
        previous_ms = previous[0].last_write_ms if previous else 0
        return previous_ms if max(previous_ms, segment.max_write_ms) <= segment.last_write_ms else 0

    def encrypted_to(self, recipients_tag: str) -> Timeline:
        """Return the part of the timeline that was written for one set of recipients."""
        objects = [item for item in self.objects if item.recipients_tag == recipients_tag]
        return self if len(objects) == len(self.objects) else Timeline(self.cluster, objects)

    @property
    def revision(self) -> int:
        """The highest revision that the cluster is known to have reached, restorable or not."""
        return self.objects[-1].revision if self.objects else 0

    @cached_property
    def newest(self) -> BackupObject | None:
        """The object that was read from the cluster last. It has the current `access_tag`."""
        objects = (item for item in self.objects if item.kind is not Kind.GAP)
        return max(objects, key=attrgetter("log_index", "created_ms"), default=None)

    def newest_access(self, recipients_tag: str | None = None) -> BackupObject | None:
        """Return the object with the newest access rules, or None if it is missing.

        Args:
            recipients_tag: Which copy to prefer, if the rules were saved for several sets of
                recipients. The default is the most recent copy.
        """
        tag = self.newest.access_tag if self.newest else None
        return max(
            (item for item in self.access_objects if item.access_tag == tag),
            key=lambda item: (
                item.recipients_tag == recipients_tag,
                item.log_index,
                item.created_ms,
            ),
            default=None,
        )

    @cached_property
    def ranges(self) -> list[RestorableRange]:
        """The restorable ranges, oldest first."""
        ranges: list[RestorableRange] = []
        position = 0
        segments = self._segments_by_start
        for base in self.bases:
            if ranges and base.revision <= ranges[-1].last_revision:
                continue
            reached = base.revision
            # The agent's clock stands in only if the base does not have the time of its last write.
            first_ms = base.time_ms
            last_ms = base.last_write_ms
            while position < len(segments) and segments[position].after <= reached:
                segment = segments[position]
                position += 1
                if segment.revision > reached:
                    reached = segment.revision
                    first_ms = base.last_write_ms or min(first_ms, segment.time_ms)
                    last_ms = segment.last_write_ms
            ranges.append(RestorableRange(base.revision, reached, first_ms, last_ms or first_ms))
        return ranges

    def chain_to(self, revision: int) -> Chain | None:
        """Return the chain from the newest usable base, or None if `revision` is not restorable.

        The last segment may extend beyond `revision`. If possible, all objects have the same
        recipients, so that one identity can read them.
        """
        base = next((base for base in reversed(self.bases) if base.revision <= revision), None)
        if base is None:
            return None
        for timeline in (self.encrypted_to(base.recipients_tag), self):
            chain = Chain(base, timeline.segments_from(base.revision, revision))
            if chain.revision >= revision:
                return chain
        return None

    def segments_from(self, after: int, revision: int) -> tuple[BackupObject, ...]:
        """Return the fewest contiguous segments from `after` to `revision` or the first break."""
        chosen: list[BackupObject] = []
        # `reached` is where the chosen segments end, and `previous` is that without the last one.
        previous = after
        reached = after
        for segment in self._segments_by_start:
            if reached >= revision or segment.after > reached:
                break
            if segment.revision <= reached:
                continue
            if chosen and segment.after <= previous:
                chosen.pop()
            else:
                previous = reached
            chosen.append(segment)
            reached = segment.revision
        return tuple(chosen)

    @cached_property
    def _segments_by_start(self) -> Sequence[BackupObject]:
        return sorted(self.segments, key=attrgetter("after"))


class Listing(NamedTuple):
    """Everything that is stored under one cluster id."""

    cluster: bytes
    objects: list[BackupObject]
    links: list[TermLink]

    def history_of(self, lineage: Lineage) -> list[BackupObject]:
        """Return the objects of a history, which the stored links may extend into the past."""
        whole = Lineage(lineage.term, self.links + lineage.links)
        return [item for item in self.objects if whole.contains(item.term, item.log_index)]

    def timelines(self) -> list[Timeline]:
        """Return a timeline for each object that no other object continues."""
        histories: list[list[BackupObject]] = []
        uses: Counter[BackupObject] = Counter()
        for item in sorted(self.objects, key=_log_order, reverse=True):
            if item not in uses:
                histories.append(sorted(self.history_of(Lineage(item.term, ())), key=_log_order))
                uses.update(histories[-1])
        if len(histories) == 1:
            return [Timeline(self.cluster, self.objects)]
        return [
            Timeline(self.cluster, objects, Branch([item for item in objects if uses[item] == 1]))
            for objects in histories
        ]


def parse_listing(listing: Iterable[tuple[str, int]]) -> dict[bytes, Listing]:
    """Group the names and sizes in bytes of objects by cluster id, ignoring unknown files."""
    objects: dict[bytes, list[BackupObject]] = defaultdict(list)
    links: dict[bytes, list[TermLink]] = defaultdict(list)
    for name, size in listing:
        if item := parse_name(name, size):
            objects[item.cluster].append(item)
        elif link := parse_link(name):
            links[link.cluster].append(link)
    return {key: Listing(key, objects[key], links[key]) for key in sorted({*objects, *links})}


def find_timelines(listing: Iterable[tuple[str, int]]) -> list[Timeline]:
    """Group a repository's objects into timelines, ignoring unknown files.

    Args:
        listing: The name and the size in bytes of each object.

    Returns:
        The timelines, with the most recently written one last.
    """
    timelines = [item for part in parse_listing(listing).values() for item in part.timelines()]
    return sorted(timelines, key=lambda timeline: timeline.objects[-1].created_ms)
