"""What the gateway is told about the leader, and whom the cluster waits for if there is none."""

from dkv.messages.address import GATEWAY, Local
from dkv.messages.messages import LeaderChanged, LogLine
from dkv.raft import bootstrap
from dkv.raft.core import Raft
from dkv.raft.roles import Leader


class LeaderNotifier:
    """`heard_us` says when each member was last heard; the peer filter keeps it current."""

    def __init__(self, raft: Raft, heard_us: dict[str, int]) -> None:
        self._raft = raft
        self._heard_us = heard_us
        self.led_us = 0  # when this node started, or last followed a leader
        self._sent = LeaderChanged(0, "", False, ())

    def tell_gateway(self) -> None:
        """Send a `LeaderChanged` if anything in it has changed."""
        raft = self._raft
        role = self._raft.role
        waiting: tuple[str, ...] = ()
        if isinstance(role, Leader):
            waiting = bootstrap.missing(raft, role)
        elif role.leader:
            self.led_us = raft.now.us
        else:
            waiting = self._silent()
        name = role.leader.name if role.leader else ""
        level = raft.config_history.committed.feature_level
        is_stale = level < raft.settings.release.level and not (name and raft.has_caught_up)
        news = LeaderChanged(raft.term, name, raft.is_bootstrapped, waiting, level, is_stale)
        if news != self._sent:
            if news.is_bootstrapped and (
                level > self._sent.feature_level or not self._sent.is_bootstrapped
            ):
                self._log_hold(level)
            self._sent = news
            raft.send(GATEWAY, news)

    def _log_hold(self, level: int) -> None:
        """Log that this node holds the feature level, or that it is too late for that. The node
        serves in both cases, because its software knows the level."""
        settings = self._raft.settings
        held = settings.advertised_release.level
        if held == settings.release.level:
            return
        if level > held:
            message = (
                f"the cluster is at feature level {level} already, and --feature-level-max {held} "
                "cannot lower it: older versions are refused. Take the option away"
            )
        else:
            message = (
                f"--feature-level-max holds the cluster at feature level {held}, so that you can "
                f"go back. For level {settings.release.level}, take it away on every member"
            )
        severity = "warning" if level > held else "info"
        self._raft.send(Local.EVENT_LOOP, LogLine(severity, "level_held", message))

    def _silent(self) -> tuple[str, ...]:
        """Founders that were never heard; later, voters that have not answered although this node
        has asked for votes twice. (Followers hear each other only while there is no leader.)"""
        raft = self._raft
        if not raft.config.is_formed:
            if raft.joining:
                return ()  # its cluster has formed, and its log will say so
            return tuple(n for n in raft.config.names if n != raft.name and n not in raft.peers)
        since_us = raft.now.us - 2 * raft.timing.election_us_max
        if self.led_us > since_us:
            return ()
        heard = {name for name, us in self._heard_us.items() if us > since_us}
        return tuple(n for n in raft.config.voters if n != raft.name and n not in heard)
