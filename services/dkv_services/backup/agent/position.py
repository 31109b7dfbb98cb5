"""How far a timeline has been backed up. The agent derives this from a listing when it starts."""

from dataclasses import dataclass

from dkv_services.backup.catalog import BackupObject, Timeline


@dataclass
class Position:
    """What the agent knows about the timeline that it writes to.

    Attributes:
        tip: The object with the highest revision. The next segment starts there.
        log_index: The applied log index that the cluster is known to have reached.
        access_tag: The tag of the newest access rules, or "" if they have to be uploaded.
        base: The base from which the tip can be restored, or None if one has to be taken.
        bytes_since_base: The size of the segments after that base.
    """

    tip: BackupObject
    log_index: int
    access_tag: str = ""
    base: BackupObject | None = None
    bytes_since_base: int = 0


def find_position(timeline: Timeline, recipients_tag: str) -> Position:
    """Return the position at which to continue a timeline that has at least one object.

    Args:
        timeline: The objects.
        recipients_tag: The agent's recipients. A base or access rules for other recipients do not
            count, because the new identity alone must be enough for a restore.
    """
    position = Position(timeline.objects[-1], max(item.log_index for item in timeline.objects))
    access = timeline.newest_access(recipients_tag)
    if access and access.recipients_tag == recipients_tag:
        position.access_tag = access.access_tag
    chain = timeline.chain_to(position.tip.revision)
    if chain and {item.recipients_tag for item in (chain.base, *chain.segments)} == {
        recipients_tag
    }:
        position.base = chain.base
        position.bytes_since_base = sum(segment.size for segment in chain.segments)
    return position


def is_intact(position: Position, timeline: Timeline, recipients_tag: str) -> bool:
    """Return whether a listing, begun after `position` was reached, has everything for it."""
    own = timeline.encrypted_to(recipients_tag)
    access = own.newest_access()
    if access is None or own.newest is None:
        return not position.access_tag
    has_later_objects = own.newest.log_index > position.log_index
    if position.access_tag not in ("", access.access_tag) and not has_later_objects:
        return False
    # Another agent may have taken a newer base, and deleted everything before it.
    revision = max(item.revision for item in (position.tip, *own.bases))
    return position.base is None or own.chain_to(revision) is not None
