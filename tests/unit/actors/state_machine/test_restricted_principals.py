"""Tests that a principal who is restricted to a key prefix cannot abuse the state machine.

The principal must not learn others' lease ids, gain permissions, or stall the node by prolonging a
turn.
"""

from typing import Any

import pytest

from dkv._errors import Code
from dkv._limits import MAX_IMPLICIT_KEYS, MIB, NEVER_US, SECOND
from dkv._packing import pack
from dkv._protocol.ops import Get, Leases, operation
from dkv._protocol.schema import RawOp
from dkv_actors.core.counters import Counters
from dkv_actors.core.kv.access import Access
from dkv_actors.core.kv.reads.dispatch import execute_read
from dkv_actors.core.kv.reads.get import get
from dkv_actors.core.kv.response import unpack_response
from dkv_actors.core.kv.steps import run_to_completion
from dkv_actors.core.limits import MAX_DETAILED_ERRORS
from dkv_actors.core.messages.address import Instant
from dkv_actors.core.messages.entries import EntryKind, create_entry
from dkv_actors.core.messages.messages import Apply, AwaitChanges, ClientRead, Read
from dkv_actors.core.messages.payloads import TRUSTED_CALLER, Caller, pack_batch, pack_request
from dkv_actors.state_machine.state_machine import StateMachine
from tests.support.actors.replica import (
    Replica,
    create_bootstrapped_replica,
    unpack_op_responses,
    write_as,
)
from tests.support.protocol.access import grant_op, remove_op
from tests.support.stores import MemoryStores

WEB = Caller("web", serial=1, key=b"w" * 32)


def create_restricted_replica() -> Replica:
    """Return a replica on which the principal "web" can access only the prefix "web/"."""
    replica = create_bootstrapped_replica()
    write_as(replica, TRUSTED_CALLER, grant_op("web", b"web/", True))
    return replica


def create_state_machine(replica: Replica) -> StateMachine:
    return StateMachine(replica.state, MemoryStores(replica.disk), "n1", 1, Counters())


def run_turn(machine: StateMachine, messages: list[Any], now_us: int = 1) -> list[Code]:
    """Run one turn, and return the codes of the reads that it completes."""
    outbox = machine.handle(messages, Instant(now_us, 1))
    return [
        unpack_op_responses(response)[0].code
        for _destination, msg in outbox
        for response in getattr(msg, "responses", ())
    ]


@pytest.mark.ci
@pytest.mark.parametrize("concurrent_event", ["nothing", "a put", "timeout"])
def test_denial_of_thousands_of_watches_is_spread_over_short_turns(concurrent_event: str) -> None:
    """Otherwise an attacker could stall every node at the moment when its access is revoked."""
    replica = create_restricted_replica()
    count = 2_000
    machine = create_state_machine(replica)
    poll = pack([operation("watch", start=b"web/", end=b"web0", revision=1)])
    polls = [
        AwaitChanges(batch, wait_ms=500, read=poll, caller=WEB, ttl_ms=60_000)
        for batch in range(1, count + 1)
    ]
    assert not run_turn(machine, polls)
    write_as(replica, TRUSTED_CALLER, remove_op("web"))
    codes_per_turn = [run_turn(machine, [])]
    state = replica.state
    if concurrent_event == "a put":
        put = pack_batch("n2", 1, 1, (pack_request("anna", 0, 0, 0, (("put", b"web/a", b""),)),))
        entry = create_entry(
            state.checksum,
            index=state.applied_index + 1,
            term=1,
            kind=EntryKind.COMMANDS,
            cluster_time_ms=0,
            timestamp_ms=0,
            payload=put,
        )
        codes_per_turn.append(run_turn(machine, [Apply((entry,))]))
    now_us = SECOND if concurrent_event == "timeout" else 1
    codes_per_turn += [run_turn(machine, [], now_us) for _ in range(100)]
    assert [code for codes in codes_per_turn for code in codes] == [Code.DENIED] * count
    assert max(map(len, codes_per_turn)) < 100


def test_turn_scans_large_access_table_only_few_times() -> None:
    replica = create_bootstrapped_replica()
    replica.state.access = Access(roles={f"n{n}": () for n in range(20_000)})
    reads = Read(1, 0, (ClientRead(b"c", 2, pack([("access",)]), WEB),) * 100)
    assert 0 < len(run_turn(create_state_machine(replica), [reads])) < 10


@pytest.mark.ci
def test_page_token_does_not_leak_lease_id_of_other_principal() -> None:
    replica = create_restricted_replica()
    write_as(replica, WEB, ("lease_grant", 1, 60_000), ("lease_grant", 3, 60_000))
    # The keys of lease 1 fill the first page.
    keys = [b"web/%d" % number for number in range(MAX_IMPLICIT_KEYS)]
    write_as(replica, WEB, *[operation("put", key=key, value=b"", lease=1) for key in keys])
    write_as(replica, Caller("other", "writer"), ("lease_grant", 2, 60_000))
    (page,) = unpack_op_responses(run_to_completion(execute_read(replica.state, Leases(), WEB)))
    _leases, token = page.result
    next_lease_id = int.from_bytes(token[:8])
    assert next_lease_id == 3


def test_writer_cannot_change_access_through_older_gateway() -> None:
    """An older gateway forwards unknown operations unchecked."""
    replica = create_restricted_replica()
    original_access = replica.state.access
    # `access_assign` would lift the restriction, and `access_revoke` would lock out the admin.
    ops = (
        ("put", b"web/a", b""),
        ("access_assign", "web", "admin"),
        ("access_revoke", "admin", 2**62, 2**62),
    )
    responses = replica.request(
        *ops, author="web", session=replica.session("web"), first_sequence=1
    )
    assert [response.code for response in responses] == [Code.OK, Code.DENIED, Code.DENIED]
    assert replica.state.access is original_access


@pytest.mark.parametrize("op", [("get", b"web/a"), ("list", b"web/", b"web0")], ids=["get", "list"])
def test_many_connections_do_not_increase_share_of_reads(op: RawOp) -> None:
    replica = create_restricted_replica()
    write_as(replica, WEB, ("put", b"web/a", bytes(MIB)))
    machine = create_state_machine(replica)
    clients = [b"%d" % number for number in range(50)]
    reads = tuple(ClientRead(client, SECOND, pack([op]), WEB, "web") for client in clients)
    run_turn(machine, [Read(1, 0, reads)])

    other_read = Read(
        2, 0, (ClientRead(b"other", SECOND, pack([op]), Caller("other", "writer"), "other"),)
    )
    outbox = []
    for messages in ([other_read], [], []):
        outbox += machine.handle(messages, Instant(1, 1))
    assert 2 in [getattr(msg, "batch", 0) for _destination, msg in outbox]


def test_only_first_denied_gets_have_error_messages() -> None:
    state = create_restricted_replica().state
    response, _remaining = get(state, (Get(b"secret"),) * 100, WEB, NEVER_US)
    errors = unpack_response(response).errors
    assert [error.code for error in errors] == [Code.DENIED] * 100
    assert sum(bool(error.message) for error in errors) == MAX_DETAILED_ERRORS
