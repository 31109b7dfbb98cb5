"""Fetch and examine the leader's view of the cluster's members."""

from collections.abc import Mapping
from typing import NamedTuple, Self

from dkv._protocol import ops
from dkv._protocol.status import MemberList, MemberReport
from dkv.client import Client
from dkv_actors.core.health import MemberHealth

VOTING_ROLES = ("leader", "voter")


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


def fetch_member_list(client: Client) -> MemberList:
    """Ask the leader for its member list."""
    return MemberList.from_wire(client.execute(ops.MemberList()).result)


def find_member(member_list: MemberList, name: str) -> MemberReport | None:
    """Return the member with this name, or None."""
    return next((member for member in member_list.members if member.name == name), None)


def unknown_member_problem(member_list: MemberList, name: str) -> str:
    """Return an error message if no member has this name, or "" otherwise."""
    names = [member.name for member in member_list.members]
    return "" if name in names else f"{name} is not a member; the members are {', '.join(names)}"


def get_voters(member_list: MemberList) -> dict[str, MemberHealth]:
    """Return the health of each voting member, by name."""
    return {
        member.name: MemberHealth.from_report(member)
        for member in member_list.members
        if member.role in VOTING_ROLES
    }


def is_voter(member_list: MemberList, name: str) -> bool:
    """Return whether there is a voting member with this name."""
    return name in get_voters(member_list)


def was_removed(member_list: MemberList, name: str) -> bool:
    """Return whether the name belongs to a former member."""
    return name in member_list.removed
