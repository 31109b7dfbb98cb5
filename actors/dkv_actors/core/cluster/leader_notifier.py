"""Keeps the gateway informed about the current leader.

The gateway also learns the cluster's feature level. An operator can cap that level to keep a
downgrade possible (see `dkv._release`).
"""

from collections.abc import Mapping

from dkv_actors.core.messages.address import GATEWAY, Local
from dkv_actors.core.messages.messages import LeaderChanged, LogLine
from dkv_actors.core.raft import bootstrap
from dkv_actors.core.raft.core import Raft
from dkv_actors.core.raft.roles import Leader


class LeaderNotifier:
    """Reports the leader, the feature level, and any members that the cluster is waiting for."""

    def __init__(self, raft: Raft, last_contact_us: Mapping[str, int]) -> None:
        """Create the notifier.

        Args:
            raft: This node.
            last_contact_us: A live view of when each member's last message arrived, by name.
        """
        self._raft = raft
        self._last_contact_us = last_contact_us
        self._leaderless_since_us = 0
        self._last_update = LeaderChanged(term=0, leader="", is_bootstrapped=False, waiting_for=())

    def start(self) -> None:
        """Start measuring how long this node has been without a leader."""
        self._leaderless_since_us = self._raft.now.us

    def update(self) -> None:
        """Send the gateway a LeaderChanged message if any of its fields has changed."""
        raft = self._raft
        role = raft.role
        waiting_for: tuple[str, ...] = ()
        if isinstance(role, Leader):
            # The initial members that a new cluster still needs to complete its bootstrap.
            waiting_for = bootstrap.missing_members(raft, role)
        elif role.leader is None:
            waiting_for = self._unreachable_members()
        else:
            self._leaderless_since_us = raft.now.us

        level = raft.config_history.committed.feature_level
        is_caught_up = role.leader is not None and raft.has_caught_up
        update = LeaderChanged(
            term=raft.term,
            leader=role.leader.name if role.leader else "",
            is_bootstrapped=raft.is_bootstrapped,
            waiting_for=waiting_for,
            feature_level=level,
            # This node supports a higher level than the one in its log. If it is behind, the
            # cluster may already have enabled that level in an entry that has not arrived yet.
            is_level_stale=level < raft.settings.release.level and not is_caught_up,
        )
        previous = self._last_update
        if update == previous:
            return
        if update.leader and update.leader != previous.leader:
            raft.counters.add("leader_changes")
        is_new_level = level > previous.feature_level or not previous.is_bootstrapped
        if update.is_bootstrapped and is_new_level:
            self._log_feature_level_cap(level)
        self._last_update = update
        raft.send(GATEWAY, update)

    def _log_feature_level_cap(self, cluster_level: int) -> None:
        """Log whether --feature-level-max is in effect, or was set too late.

        The node keeps serving in both cases, because its software supports the cluster's level.
        """
        settings = self._raft.settings
        # `release` is what this software supports. The node advertises it with the cap applied.
        cap = settings.advertised_release.level
        if cap == settings.release.level:
            return
        if cluster_level > cap:
            severity = "warning"
            message = (
                f"--feature-level-max {cap} cannot lower the cluster's feature level, which is "
                f"already {cluster_level}. A downgrade is no longer possible; remove the option"
            )
        else:
            severity = "info"
            message = (
                f"--feature-level-max holds the cluster at feature level {cap} so that you can "
                "still downgrade dkv. To finish the upgrade, remove the option from every member "
                f"to enable level {settings.release.level}"
            )
        self._raft.send(
            Local.EVENT_LOOP,
            LogLine(severity=severity, reason="feature_level_capped", message=message),
        )

    def _unreachable_members(self) -> tuple[str, ...]:
        """Return the names of the members whose absence may be preventing an election."""
        raft = self._raft
        other_voters = [name for name in raft.config.voters if name != raft.name]
        if not raft.config.has_initial_config:
            # Without a configuration, a new cluster is waiting for its initial members. A joining
            # node also lacks one, but its cluster already exists, so it reports nobody.
            if raft.joining:
                return ()
            return tuple(name for name in other_voters if name not in raft.peers)
        # Followers do not talk to each other while they have a leader. A member's silence is
        # therefore normal at first. After two election timeouts without a leader, this node has
        # asked every voter for its vote, so a voter that is still silent is unreachable.
        cutoff_us = raft.now.us - 2 * raft.timing.election_us_max
        if self._leaderless_since_us > cutoff_us:
            return ()
        return tuple(
            name for name in other_voters if self._last_contact_us.get(name, cutoff_us) <= cutoff_us
        )
