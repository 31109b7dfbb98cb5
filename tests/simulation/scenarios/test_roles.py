"""Roles in a simulated cluster follow the reference model, and are additive."""

from itertools import product
from random import Random

import pytest

from dkv._ids import ETCD_PORT_NAME
from dkv._protocol import ops
from dkv._protocol.access import AccessList
from dkv._protocol.schema import RawOp
from dkv_actors.core.kv.access import NO_RULES, access_from_result
from dkv_actors.core.messages.payloads import Caller
from tests.simulation.scenarios.etcd_user_world import GET, PUT, EtcdUserWorld
from tests.simulation.scenarios.secured_world import ROOT, WEB
from tests.support.model.permissions import Identity
from tests.support.model.role_changes import (
    ADDITIONS,
    BUILT_IN_ROLES,
    INITIAL_RULES,
    KEYS,
    RANGES,
    USERS,
    random_change,
)
from tests.support.seeds import seeds

_OPERATIONS: list[RawOp] = [
    *product(("get", "delete"), KEYS),
    *((name, *keys) for name, keys in product(("list", "delete_range"), RANGES)),
    *product(("lease_revoke",), INITIAL_RULES.owners),
    ops.operation("put", key=b"a", value=b"", sequential=True),
    ("lease_grant", 9, 60_000),
    ("hash",),
    ("snapshot",),
    ("compact",),
]
_Request = tuple[Identity, RawOp]


def _create_initial_rules(world: EtcdUserWorld) -> None:
    for lease, owner in INITIAL_RULES.owners.items():
        grant = {"lease": lease, "ttl_ms": 600_000}
        if owner:
            assert world.call_as(WEB, world.initial_leader, "lease_grant", **grant).ok
        else:
            assert world.call_as_user(ETCD_PORT_NAME, ops.operation("lease_grant", **grant)).ok
        for key in sorted(INITIAL_RULES.lease_keys.get(lease, ())):
            assert world.call_as_user(ETCD_PORT_NAME, ("put", key, b"", None, lease)).ok
    world.add_user("root", "admin")
    world.change_access("access_auth", on=True)


def _select_allowed(world: EtcdUserWorld, requests: list[_Request]) -> set[_Request]:
    state = world.nodes[world.initial_leader].state
    return {
        (who, op)
        for who, op in requests
        if not state.access.check(
            Caller(who.name, who.role), ops.from_wire(op), state.may_use_lease
        )
    }


def check_roles(seed: int) -> None:
    """Change the rules at random. No addition may narrow access, and no removal widen it."""
    rng = Random(seed)
    world = EtcdUserWorld()
    _create_initial_rules(world)
    rules = INITIAL_RULES
    callers = [*map(Identity, USERS), Identity("web", BUILT_IN_ROLES[seed % len(BUILT_IN_ROLES)])]
    requests = list(product(callers, _OPERATIONS))
    before = _select_allowed(world, requests)
    for _ in range(100):
        change = random_change(rng, rules)
        assert world.call_as_user("root", change).ok == rules.accepts(change), change
        rules = rules.after(change)
        after = _select_allowed(world, requests)
        assert before <= after if change[0] in ADDITIONS else after <= before, change
        assert after == {request for request in requests if rules.allows(*request)}, change
        before = after


def check_auth_enable_on_lagging_node(_seed: int) -> None:
    """A node that has not applied `auth enable` must not let anonymous or shared users in."""
    world = EtcdUserWorld()
    world.add_user("root", "admin")
    assert world.call_as_user(ETCD_PORT_NAME, PUT).ok
    assert world.call_as_user("pg", PUT, password_id=NO_RULES.revocations_id).ok
    world.pause_apply()
    world.change_access("access_auth", on=True)
    request_ids = [
        world.submit_as_user(user, op, world.follower, password_id=NO_RULES.revocations_id)
        for user, op in product((ETCD_PORT_NAME, "pg"), (PUT, GET, ("access_auth", False)))
    ]
    world.wait(100_000)
    world.resume_apply()
    assert {world.wait_for_outcome(request_id).code for request_id in request_ids} == {"denied"}


@pytest.mark.parametrize("seed", seeds(4))
def test_roles_are_additive_and_match_the_model(seed: int) -> None:
    check_roles(seed)


def test_auth_enable_is_enforced_on_lagging_node() -> None:
    check_auth_enable_on_lagging_node(1)


def test_shared_user_is_denied_on_lagging_node_unless_it_has_passed_all_revocations() -> None:
    world = EtcdUserWorld()
    world.pause_apply()
    world.change_access("access_revoke", name="thief", serial=5, until=2**40)
    rules = AccessList.from_wire(world.call_as(ROOT, world.initial_leader, "access").result)
    access = access_from_result(rules)
    request_ids = [
        world.submit_as_user("pg", op, world.follower, password_id=NO_RULES.revocations_id)
        for op in (PUT, GET)
    ]
    world.wait(100_000)
    world.resume_apply()
    assert {world.wait_for_outcome(request_id).code for request_id in request_ids} == {"denied"}
    assert world.call_as_user("pg", PUT, password_id=access.revocations_id).ok
