"""Random changes of a few users and roles, and leases whose use depends on them."""

from itertools import product
from random import Random

from dkv._protocol.schema import RawOp
from tests.support.model.permissions import Rules

USERS = ("web", "a:b@c")
BUILT_IN_ROLES = ("reader", "writer", "backup", "admin")
KEYS = (b"a", b"b", b"c")
RANGES = [(start, end) for start, end in product(KEYS, (*KEYS, b"")) if start < end or not end]
ADDITIONS = ("access_user_add", "access_role_add", "access_assign", "access_role_grant")
# "web" and an anonymous client each have one lease with keys and one without.
INITIAL_RULES = Rules(
    users={"root": frozenset({"admin"})},
    auth_enabled=True,
    owners={1: "web", 2: "web", 3: "", 4: ""},
    lease_keys={1: frozenset({b"a/1", b"c/1"}), 3: frozenset({b"b/3"})},
)
_PERMISSION_RANGES = [*RANGES, (b"a", b"a\0"), (b"\0", b"a")]


def random_change(rng: Random, rules: Rules) -> RawOp:
    """Return an addition or a removal, which usually changes `rules`."""
    while True:
        change = _draw_change(rng)
        if rules.after(change) != rules or rng.random() < 0.03:
            return change


def _draw_change(rng: Random) -> RawOp:
    user = rng.choice(USERS)
    role = rng.choice(("one", "two", f"@{rng.choice(USERS)}"))
    built_in = rng.choice(BUILT_IN_ROLES)
    keys = rng.choice(_PERMISSION_RANGES)
    weights: dict[RawOp, int] = {
        ("access_user_add", user): 8,
        ("access_user_delete", user): 1,
        ("access_role_add", role): 8,
        ("access_role_delete", role): 1,
        ("access_role_grant", role, *keys, rng.random() < 0.5): 10,
        ("access_role_remove", role, *keys): 12,
        ("access_assign", user, role): 12,
        ("access_unassign", user, role): 2,
        ("access_assign", user, built_in): 3,
        ("access_unassign", user, built_in): 30,
    }
    return rng.choices(list(weights), list(weights.values()))[0]
