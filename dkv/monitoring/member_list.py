"""The response to `member_list`: the leader's view of the cluster's members."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple, NotRequired, Self, TypedDict

from dkv.health import MemberHealth

VOTING_ROLES = ("leader", "voter")


class MemberReport(TypedDict):
    """What the leader reports about one member.

    Attributes:
        name: The member's name.
        role: "leader", "voter", "learner", or "invited" if it was added but has not joined yet.
        promote: For a learner, whether it is promoted automatically once it has caught up. For a
            voter, whether it may rejoin with a new data directory (`dkvctl member replace`).
        disk: The random id of the member's data directory.
        peer_address: The address for other nodes, or "".
        client_address: The address for clients, or "".
        since: When the member was added, in Unix milliseconds.
        alive: Whether the leader has recently received a message from the member.
        heard_ms: The time since that message.
        match: The member's match index in Raft.
        lag_entries: How many committed entries the member is missing.
        lag_ms: For how long the member has been behind.
        space_level: The free disk space: 0 is enough, 1 is low and 2 is critically low.
        version: The version of dkv that the member runs.
        differs: Whether the member's state hash differs from another member's.
        stalled: The component that makes no progress, or "" (see `dkv.health`).
        installing: Whether the member is installing a snapshot.
    """

    name: str
    role: str
    promote: bool
    disk: int
    peer_address: str
    client_address: str
    since: int
    alive: bool
    heard_ms: int | None
    match: int | None
    lag_entries: int | None
    lag_ms: int | None
    space_level: int | None
    version: str
    differs: NotRequired[bool]
    stalled: NotRequired[str]
    installing: NotRequired[bool]


class MemberList(TypedDict):
    """The response to `member_list`. Older leaders omit the optional fields.

    Attributes:
        leader: The leader's name.
        term: The Raft term.
        index: The log index of the latest membership change.
        pending: Whether that change is still uncommitted.
        commit: The commit index.
        level: The cluster's feature level, which gates new features like etcd's cluster version.
        members: The members.
        removed: The names of former members.
        cannot_grow: Why a single-node cluster does not accept more members, or "".
        warnings: Configuration problems that an operator should know about.
    """

    leader: str
    term: int
    index: int
    pending: bool
    commit: int
    level: int
    members: Sequence[MemberReport]
    removed: NotRequired[Sequence[str]]
    cannot_grow: NotRequired[str]
    warnings: NotRequired[Sequence[str]]


class Quorum(NamedTuple):
    """How close a set of voters is to losing its majority.

    Attributes:
        voter_count: The number of voters.
        healthy_count: The number of voters that can persist a write.
    """

    voter_count: int
    healthy_count: int

    @classmethod
    def from_voters(cls, voters: Mapping[str, MemberHealth]) -> Self:
        """Count voters, given their health by name."""
        return cls(len(voters), sum(health.can_persist for health in voters.values()))

    @property
    def majority(self) -> int:
        """The number of voters needed to commit a write."""
        return self.voter_count // 2 + 1

    @property
    def margin(self) -> int:
        """How many more voters may fail. Negative if writes are already impossible."""
        return self.healthy_count - self.majority


def find_member(member_list: MemberList, name: str) -> MemberReport | None:
    """Return the member with this name, or None."""
    return next((member for member in member_list["members"] if member["name"] == name), None)


def unknown_member_problem(member_list: MemberList, name: str) -> str:
    """Return an error message if no member has this name, or "" otherwise."""
    names = [member["name"] for member in member_list["members"]]
    return "" if name in names else f"{name} is not a member; the members are {', '.join(names)}"


def get_voters(member_list: MemberList) -> dict[str, MemberHealth]:
    """Return the health of each voting member, by name."""
    return {
        member["name"]: MemberHealth.from_response(member)
        for member in member_list["members"]
        if member["role"] in VOTING_ROLES
    }


def is_voter(member_list: MemberList, name: str) -> bool:
    """Return whether there is a voting member with this name."""
    return name in get_voters(member_list)


def was_removed(member_list: MemberList, name: str) -> bool:
    """Return whether the name belongs to a former member."""
    return name in member_list.get("removed", ())
