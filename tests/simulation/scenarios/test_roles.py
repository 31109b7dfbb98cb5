"""Named roles in a simulated cluster, compared with a model that decides key by key."""

from dataclasses import dataclass, field
from itertools import product
from random import Random

import pytest

from dkv.ids import ETCD_PORT_NAME
from dkv.kv.access import ANONYMOUS_KEY
from dkv.protocol.schema import RawOp
from tests.simulation.scenarios.etcd_user_world import GET, PUT, EtcdUserWorld
from tests.simulation.scenarios.secured_world import WEB
from tests.support.seeds import seeds

# "web" is also the name in the certificate WEB.
_USERS = ("web", "a:b@c")
_ROLES = ("one", "two")
_KEYS = (b"a", b"b", b"c", b"d")
_RANGES = [(start, end) for start, end in product(_KEYS, (*_KEYS, b"")) if start < end or not end]


def _keys_in(start: bytes, end: bytes) -> set[bytes]:
    return {key for key in _KEYS if start <= key and (key < end or not end)}


@dataclass
class _Model:
    """Each user's roles, and for each role and range whether it is writable."""

    users: dict[str, set[str]] = field(default_factory=dict)
    roles: dict[str, dict[tuple[bytes, bytes], bool]] = field(default_factory=dict)

    def apply(self, op: RawOp) -> bool:
        """Apply a change, and return whether it succeeds."""
        match op:
            case "access_user_add", user if user not in self.users:
                self.users[user] = set()
            case "access_user_delete", user if user in self.users:
                del self.users[user]
            case "access_role_add", role if role not in self.roles:
                self.roles[role] = {}
            case "access_role_delete", role if role in self.roles:
                del self.roles[role]
                self.users = {user: roles - {role} for user, roles in self.users.items()}
            case "access_role_grant", role, start, end, write if role in self.roles:
                self.roles[role][start, end] = write
            case "access_role_remove", role, start, end if (start, end) in self.roles.get(role, ()):
                del self.roles[role][start, end]
            case "access_assign", user, role if user in self.users and role in (
                *self.roles,
                "root",
            ):
                self.users[user].add(role)
            case "access_unassign", user, role if role in self.users.get(user, ()):
                self.users[user].remove(role)
            case _:
                return False
        return True

    def permitted_keys(self, user: str, write: bool) -> set[bytes]:
        if "root" in self.users.get(user, ()):
            return set(_KEYS)
        return {
            key
            for role in self.users.get(user, ())
            for bounds, is_writable in self.roles[role].items()
            for key in _keys_in(*bounds)
            if is_writable or not write
        }


def _random_change(rng: Random) -> RawOp:
    user = rng.choice(_USERS)
    role = rng.choice(_ROLES)
    weights: dict[RawOp, int] = {
        ("access_user_add", user): 4,
        ("access_user_delete", user): 1,
        ("access_role_add", role): 4,
        ("access_role_delete", role): 1,
        ("access_role_grant", role, *rng.choice(_RANGES), rng.random() < 0.5): 8,
        ("access_role_remove", role, *rng.choice(_RANGES)): 6,
        ("access_assign", user, role): 6,
        ("access_unassign", user, role): 2,
        ("access_assign", user, "root"): 1,
        ("access_unassign", user, "root"): 4,
    }
    return rng.choices(list(weights), list(weights.values()))[0]


def check_roles(seed: int) -> None:
    """Change roles at random through an open port, and probe each user's access."""
    rng = Random(seed)
    world = EtcdUserWorld()
    model = _Model()
    world.change_access("access_grant", name="eve", prefix=b"", write=True)
    assert world.call_as_user(ETCD_PORT_NAME, ("access_user_add", "eve")).code == "condition_failed"
    for _ in range(100):
        change = _random_change(rng)
        assert world.call_as_user(ETCD_PORT_NAME, change).ok == model.apply(change), change
        for user, write in product(_USERS, (False, True)):
            bounds = rng.choice(_RANGES)
            outcome = world.call_as_user(user, ("delete_range" if write else "list", *bounds))
            assert outcome.ok == (_keys_in(*bounds) <= model.permitted_keys(user, write))
        assert world.call_as(WEB, world.initial_leader, "get", key=rng.choice(_KEYS)).ok


def check_auth_enable_on_lagging_node(_seed: int) -> None:
    """A node that has not applied `auth enable` must not let anonymous or shared users in."""
    world = EtcdUserWorld()
    world.change_access("access_user", name="root", role="admin")
    assert world.call_as_user(ETCD_PORT_NAME, PUT).ok
    assert world.call_as_user("pg", PUT, password_id=ANONYMOUS_KEY).ok
    world.pause_apply()
    world.change_access("access_auth", on=True)
    request_ids = [
        world.submit_as_user(user, op, world.follower, password_id=ANONYMOUS_KEY)
        for user, op in product((ETCD_PORT_NAME, "pg"), (PUT, GET, ("access_auth", False)))
    ]
    world.wait(100_000)
    world.resume_apply()
    assert {world.wait_for_outcome(request_id).code for request_id in request_ids} == {"denied"}


@pytest.mark.parametrize("seed", seeds(4))
def test_roles_match_the_model(seed: int) -> None:
    check_roles(seed)


def test_auth_enable_is_enforced_on_lagging_node() -> None:
    check_auth_enable_on_lagging_node(1)
