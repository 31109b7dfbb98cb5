"""The buckets of a snapshot (etcd's `server/storage/schema`), which are alike in etcd 3.4 to 3.6.

dkv adds two buckets for what etcd cannot store. etcd ignores them but keeps them, so they reappear
in its later snapshots. By then they may be outdated, so etcd's own buckets always take precedence.
"""

import struct
from typing import Annotated

from msgspec import Meta, Struct

from dkv._limits import INT_MAX
from dkv_actors.core.kv.revision_gaps import MAX_RESTORABLE_REVISION
from dkv_services.etcd.snapshot.bolt import CorruptDatabaseError

KEYS = b"key"  # Maps a revision and sub-revision to a `KeyValue`.
LEASES = b"lease"  # Maps a lease id to a `StoredLease`.
META = b"meta"
AUTH = b"auth"
USERS = b"authUsers"  # Maps a name to a `StoredUser`.
ROLES = b"authRoles"  # Maps a name to a `StoredRole`.
ALARMS = b"alarm"  # The keys are `AlarmMember` messages.
MEMBERS = b"members"
DKV = b"dkv"  # Holds the `BackupHeader` and its format number.
DKV_VERSIONS = b"dkv_versions"  # Maps a version id to a list of `VersionDetails` that starts there.
BUCKETS = (
    *(KEYS, LEASES, META, AUTH, USERS, ROLES, ALARMS, MEMBERS, b"members_removed", b"cluster"),
    *(DKV, DKV_VERSIONS),
)

FORMAT_KEY = b"format"
HEADER_KEY = b"header"
# The two differ while a compaction is running.
COMPACTION_KEYS = (b"finishedCompactRev", b"scheduledCompactRev")
TOMBSTONE_SUFFIX = b"t"

_REVISION = struct.Struct(">QcQ")
_Milliseconds = Annotated[int, Meta(ge=0, le=2**47)]


class VersionDetails(Struct, array_like=True, gc=False):
    """The id of a `Version`, and the fields that etcd does not have."""

    id: int
    author: Annotated[str, Meta(max_length=1_024)]
    cluster_time_ms: _Milliseconds
    timestamp_ms: _Milliseconds
    tombstone_lease: Annotated[int, Meta(ge=0, le=INT_MAX)]


def pack_revision(revision: int, sub_revision: int = 0) -> bytes:
    """Serialize a revision so that byte order is revision order."""
    return _REVISION.pack(revision, b"_", sub_revision)


def unpack_revision(packed: bytes) -> tuple[int, int, bool]:
    """Return the revision, the sub-revision, and whether `TOMBSTONE_SUFFIX` follows them.

    Raises:
        CorruptDatabaseError: The revision is malformed or out of range.
    """
    suffix = packed[_REVISION.size :]
    if len(packed) < _REVISION.size or suffix not in (b"", TOMBSTONE_SUFFIX):
        raise CorruptDatabaseError("a revision is malformed")
    revision, separator, sub_revision = _REVISION.unpack_from(packed)
    if separator != b"_" or revision > MAX_RESTORABLE_REVISION:
        raise CorruptDatabaseError("a revision is out of range")
    return revision, sub_revision, bool(suffix)
