"""Calls, their outcomes, and what they reveal about the state of the stores."""

from dataclasses import dataclass, field
from typing import NamedTuple

from tests.support.etcd.messages import MessageDict
from tests.system.etcd.auth_helpers import Status

ROOT = "root"
USERS = "alice", "bob", "carol"

Outcome = MessageDict | Status  # A response or an error.


class Call(NamedTuple):
    """A request by a user, who presents a certificate or the token of their latest login."""

    method: str
    request: MessageDict
    user: str = ROOT
    with_token: bool = False


@dataclass
class State:
    """Metadata derived from the successful calls so far. This is not a model of the store."""

    revision: int = 1
    compact_revision: int = 0
    lease_owners: dict[int, str] = field(default_factory=dict)
    user_roles: dict[str, set[str]] = field(default_factory=lambda: {ROOT: {ROOT}})
    users_with_token: set[str] = field(default_factory=set)  # The token may no longer be valid.
    watches: dict[str, dict[int, MessageDict]] = field(  # The create requests, by user and ID.
        default_factory=lambda: {user: {} for user in (ROOT, *USERS)}
    )

    def is_admin(self, user: str) -> bool:
        return ROOT in self.user_roles.get(user, ())

    def update(self, call: Call, response: MessageDict) -> None:
        request = call.request
        self.revision = max(self.revision, response.get("header", {}).get("revision", 0))
        match call.method:
            case "KV.Compact":
                self.compact_revision = request["revision"]
            case "Lease.LeaseGrant" if request["ID"]:
                self.lease_owners[request["ID"]] = call.user
            case "Lease.LeaseRevoke":
                del self.lease_owners[request["ID"]]
            case "Auth.Authenticate":
                self.users_with_token.add(request["name"])
            case "Auth.UserAdd":
                self.user_roles[request["name"]] = set()
            case "Auth.UserDelete":
                del self.user_roles[request["name"]]
            case "Auth.UserGrantRole":
                self.user_roles[request["user"]].add(request["role"])
            case "Auth.UserRevokeRole":
                self.user_roles[request["name"]].remove(request["role"])
            case "Auth.RoleDelete":
                for roles in self.user_roles.values():
                    roles.discard(request["role"])
