"""dkv's and etcd's clients get the reference model's decisions, while the rules change at random.

X.509 certificates and passwords carry no role. So a dkv certificate with a role is compared with
the same user while that role is assigned to it.
"""

from collections.abc import Awaitable, Iterator
from functools import partial
from itertools import product
from random import Random
from typing import Any, NamedTuple

import pytest

from dkv._packing import pack
from dkv._protocol import ops
from dkv._protocol.schema import RawOp
from dkv.client import AsyncClient, Denied
from dkv_services.etcd.errors import PERMISSION_DENIED, EtcdError
from dkv_services.etcd.proto import etcd_pb2 as pb
from tests.support.etcd.handlers import DENIED, PortFixture, with_port
from tests.support.etcd.messages import MessageDict
from tests.support.etcd.passwords import cheap_hash
from tests.support.etcd.secured_port import SecuredPort, secured_port
from tests.support.model.permissions import Identity, Rules
from tests.support.model.role_changes import (
    BUILT_IN_ROLES,
    INITIAL_RULES,
    KEYS,
    RANGES,
    USERS,
    random_change,
)
from tests.support.seeds import seeds


class Probe(NamedTuple):
    """The same request in both protocols. It changes no rule and no lease."""

    op: RawOp
    method: str
    request: MessageDict


def in_unused_branch(op: RawOp, **request: MessageDict) -> Probe:
    return Probe(("txn", pack(((), (), (op,)))), "KV.Txn", {"failure": [request]})


def random_probes(rng: Random) -> Iterator[Probe]:
    key = rng.choice(KEYS)
    start, end = rng.choice(RANGES)
    keys = {"key": start, "range_end": end or b"\0"}
    lease = rng.choice(list(INITIAL_RULES.owners))
    compare_body = pack(((("version", "=", 0, start, end),), (), ()))
    yield Probe(("get", key), "KV.Range", {"key": key})
    yield Probe(("list", start, end), "KV.Range", keys)
    yield Probe(("watch", start, end), "Watch.Watch", {"create_request": keys})
    yield Probe(("put", key, b""), "KV.Put", {"key": key})
    yield Probe(("delete", key), "KV.DeleteRange", {"key": key})
    yield Probe(("read_txn", compare_body), "KV.Txn", {"compare": [keys]})
    yield in_unused_branch(("delete_range", start, end), request_delete_range=keys)
    yield in_unused_branch(("put", key, b"", None, lease), request_put={"key": key, "lease": lease})
    yield Probe(("lease_renew", lease), "Lease.LeaseKeepAlive", {"ID": lease})
    yield Probe(("status",), "Maintenance.Status", {})
    yield Probe(("hash",), "Maintenance.Hash", {})
    yield Probe(("snapshot",), "Maintenance.Snapshot", {})
    yield Probe(("compact", 0), "KV.Compact", {})
    yield Probe(("access_auth", True), "Auth.AuthEnable", {})


async def is_allowed(call: Awaitable[Any]) -> bool:
    try:
        response = await call
    except Denied:
        return False
    except EtcdError as error:
        if error.code != PERMISSION_DENIED:
            raise
        return False
    return not (isinstance(response, pb.WatchResponse) and DENIED.message in response.cancel_reason)


async def create_initial_rules(port: PortFixture, etcd: SecuredPort) -> None:
    for lease, owner in INITIAL_RULES.owners.items():
        if owner:
            await port.client(name=owner, role="writer").execute(ops.LeaseGrant(lease, 60_000))
        else:
            await etcd("", "Lease.LeaseGrant", ID=lease, TTL=60)
        for key in INITIAL_RULES.lease_keys.get(lease, ()):
            await port.kv.put(key, "", lease=lease)
    await etcd.enable_auth()


async def check_native(
    kv: AsyncClient, caller: Identity, rules: Rules, probes: list[Probe]
) -> None:
    for op, _method, _request in probes:
        assert await is_allowed(kv.execute(ops.from_wire(op))) == rules.allows(caller, op), op
    assert {lease.id async for lease in kv.leases()} == listed_leases(rules, caller)


async def check_etcd(
    call: partial[Any], caller: Identity, rules: Rules, probes: list[Probe]
) -> None:
    for op, method, request in probes:
        assert await is_allowed(call(method, **request)) == rules.allows(caller, op), op
    leases = (await call("Lease.LeaseLeases")).leases
    assert {lease.ID for lease in leases} == listed_leases(rules, caller)


def listed_leases(rules: Rules, caller: Identity) -> set[int]:
    return {lease for lease in rules.owners if rules.lists_lease(caller, lease)}


async def log_in(port: PortFixture, etcd: SecuredPort, name: str) -> partial[Any]:
    await port.kv.access.set_password(name, cheap_hash("sesame"))
    login = await etcd("", "Auth.Authenticate", name=name, password="sesame")
    return partial(etcd, "", token=login.token)


async def compare_protocols(rng: Random, port: PortFixture) -> None:
    async with secured_port(port, is_open=True) as etcd:
        await create_initial_rules(port, etcd)
        clients = {
            Identity(name, role): port.client(name=name, role=role or "client")
            for name, role in product(USERS, ("", *BUILT_IN_ROLES))
        }
        rules = INITIAL_RULES
        for _ in range(30):
            if rules.accepts(change := random_change(rng, rules)):
                await port.kv.execute(ops.from_wire(change))
                rules = rules.after(change)
            name = rng.choice(USERS)
            role = rng.choice(BUILT_IN_ROLES) if name in rules.users and rng.random() < 0.3 else ""
            caller = Identity(name, role)
            probes = list(random_probes(rng))
            await check_native(clients[caller], caller, rules, probes)

            was_assigned = role and await port.kv.access.assign(name, role)
            uses_password = name in rules.users and rng.random() < 0.3
            call = await log_in(port, etcd, name) if uses_password else partial(etcd, name)
            await check_etcd(call, caller, rules, probes)
            if was_assigned:
                await port.kv.access.unassign(name, role)


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(1))
def test_both_protocols_decide_like_the_model(seed: int) -> None:
    with_port(partial(compare_protocols, Random(seed)))()
