"""Keeps a node that loses its disk from bootstrapping a second cluster.

A node that has lost its data directory cannot tell that it was ever a member, so it tries to
bootstrap the cluster that its options describe. That needs the votes of all initial members. If
there are several, the others already belong to a cluster, and the attempt fails.

A node whose options name only itself needs nobody's vote, so it would start a second cluster next
to the first. Its options must therefore change before its cluster grows. The flag
`bootstraps_alone` marks a node that still has such options.

Members report that flag in heartbeat responses. A marker file would be lost with the disk, and a
log entry would not show that the option was removed again. A cluster that has already grown only
warns, so that operators can still replace failed members.
"""

from dkv_actors.core.raft.core import Raft
from dkv_actors.core.raft.roles import Leader


def growth_problem(raft: Raft) -> str:
    """Return why this leader must not accept a second node, or "" if it may.

    A cluster that has grown already is only warned: it must stay able to replace failed members.
    """
    if raft.settings.bootstraps_alone and not _has_grown(raft):
        return f"cannot add a member yet: {_format_warning(raft.name)}"
    return ""


def own_warning(raft: Raft) -> str:
    """Return the warning for this node's log, or "" if its options are safe."""
    return _format_warning(raft.name) if raft.settings.bootstraps_alone and _has_grown(raft) else ""


def member_warnings(raft: Raft, leader: Leader) -> list[str]:
    """Return a warning for each member that this leader knows to have unsafe options."""
    warnings = [
        _format_warning(progress.name)
        for progress in leader.followers
        if progress.status.bootstraps_alone
    ]
    if warning := own_warning(raft):
        warnings.append(warning)
    return sorted(warnings)


def _has_grown(raft: Raft) -> bool:
    """Return whether another node has joined.

    A member's record gets its `disk_id`, the id of its data directory, only when its node joins.
    """
    return any(record.disk_id and record.name != raft.name for record in raft.config.records)


def _format_warning(name: str) -> str:
    return (
        f"{name} is configured as the only initial member, so it would bootstrap a second cluster "
        f"if it lost its data directory. Restart {name} with --initial-cluster-state existing "
        "(DKV_INITIAL_CLUSTER_STATE=existing), and keep that option set"
    )
