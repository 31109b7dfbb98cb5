"""No flood of the native protocol harms another user.

`tests/system/attacks` has the floods of idle connections, handshakes and unread input.
"""

from itertools import cycle, repeat

import pytest

from dkv._protocol.frames import pack_message
from dkv._protocol.ops import OPERATIONS
from tests.support.processes.attackers import read_certificate_file
from tests.support.processes.cluster import Cluster
from tests.system.isolation.harness import (
    ATTACKER_PREFIX,
    LOCK_TTL_S,
    SHORT_FLOOD_S,
    VICTIM,
    VICTIM_PREFIX,
    assert_isolated,
)
from tests.system.isolation.native_flood import (
    Attacker,
    build_messages,
    flood,
    open_all_sessions,
    store_data,
    unacknowledged_writes,
)

pytestmark = pytest.mark.alone

_OPERATIONS_BY_RESOURCE = {
    "writes": ["put", "txn", "add"],
    "renewals": ["lease_renew"],
    "scans": ["list", "space", "history", "leases", "read_txn"],
    "watches": ["watch"],
}


def test_mixed_flood(node: Cluster) -> None:
    attackers = [
        Attacker(authenticated=False, reads=True, connections=25),
        Attacker(authenticated=False, reads=False, connections=25),
        Attacker(authenticated=True, reads=True, connections=250),
        Attacker(authenticated=True, reads=False, connections=100),
    ]
    store_data(node)
    messages = cycle(build_messages(["put", "list", "space"]))
    arrivals = ["put ok", "list ok", "space ok", "rejected_certificate_required"]
    assert_isolated(node, flood(node, messages, attackers), arrivals, duration_s=SHORT_FLOOD_S)


@pytest.mark.nightly
@pytest.mark.parametrize("names", _OPERATIONS_BY_RESOURCE.values(), ids=_OPERATIONS_BY_RESOURCE)
def test_flood_of_permitted_operations(node: Cluster, names: list[str]) -> None:
    attackers = [Attacker(authenticated=True, reads=True, connections=1_000)]
    store_data(node)
    messages = cycle(build_messages(names))
    assert_isolated(node, flood(node, messages, attackers), [f"{name} ok" for name in names])


@pytest.mark.nightly
def test_flood_of_all_operations_on_forbidden_keys(node: Cluster) -> None:
    attackers = [Attacker(authenticated=True, reads=True, connections=1_000)]
    messages = cycle(build_messages(OPERATIONS, VICTIM_PREFIX))
    arrivals = ["compact denied", "put denied", "members ok"]
    assert_isolated(node, flood(node, messages, attackers), arrivals)


@pytest.mark.nightly
def test_flood_of_unread_responses(node: Cluster) -> None:
    attackers = [Attacker(authenticated=True, reads=False, connections=1_000)]
    store_data(node)
    messages = cycle(build_messages(["get"]))
    assert_isolated(node, flood(node, messages, attackers), ["get ok", "rejected_busy"])


@pytest.mark.nightly
def test_flood_of_logins(node: Cluster) -> None:
    """The certificate is genuine, but belongs to another key."""
    attackers = [Attacker(authenticated=False, reads=True, connections=1_000)]
    message = pack_message(1, (("authenticate", read_certificate_file(node, VICTIM)),))
    assert_isolated(node, flood(node, repeat(message), attackers), ["rejected_certificate_refused"])


@pytest.mark.nightly
@pytest.mark.parametrize("authenticated", [False, True], ids=["unauthenticated", "unprivileged"])
def test_flood_of_tiny_messages(node: Cluster, authenticated: bool) -> None:
    attackers = [
        Attacker(authenticated, reads, connections=100, burst=1_000) for reads in (True, False)
    ]
    messages = repeat(pack_message(1, (("get", ATTACKER_PREFIX),)))
    arrivals = ["get ok" if authenticated else "rejected_certificate_required"]
    assert_isolated(node, flood(node, messages, attackers), arrivals)


@pytest.mark.nightly
def test_flood_of_sessions(node: Cluster) -> None:
    """A session stores each response until the client acknowledges it, which never happens here."""

    def lock_in_a_new_session() -> None:
        with (
            node.client(principal=VICTIM) as kv,
            kv.lock(VICTIM_PREFIX + b"new", ttl=LOCK_TTL_S) as permit,
        ):
            permit.check()

    attackers = [Attacker(authenticated=True, reads=True, connections=20, burst=100)]
    sessions = open_all_sessions(node)
    assert sessions
    messages = unacknowledged_writes(sessions)
    assert_isolated(node, flood(node, messages, attackers), ["put ok"], lock_in_a_new_session)
