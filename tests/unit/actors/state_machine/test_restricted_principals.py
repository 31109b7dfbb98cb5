"""What a restricted name cannot get from a state machine: its time, ids of leases, or rights."""

from typing import Any

import pytest

from dkv.counters import Counters
from dkv.errors import Code
from dkv.kv.access import Access, Permissions
from dkv.kv.reads.dispatch import execute_read
from dkv.kv.reads.get import get
from dkv.kv.response import unpack_response
from dkv.kv.steps import run_to_completion
from dkv.limits import MAX_DETAILED_ERRORS, MAX_KEYS_PER_LEASE, MIB, NEVER_US, SECOND
from dkv.messages.address import Instant
from dkv.messages.entries import (
    NO_CERTIFICATE,
    Caller,
    EntryKind,
    create_entry,
    pack_batch,
    pack_request,
)
from dkv.messages.messages import Apply, AwaitChanges, ClientRead, Read
from dkv.packing import pack
from dkv.protocol.ops import Get, Leases, operation
from dkv.protocol.schema import RawOp
from dkv_actors.state_machine.state_machine import StateMachine
from tests.support.replica import (
    Replica,
    create_bootstrapped_replica,
    unpack_op_responses,
    write_as,
)
from tests.support.stores import MemoryStores

WEB = Caller("web", False, 1, b"w" * 32)


def restricted() -> Replica:
    replica = create_bootstrapped_replica()
    write_as(replica, NO_CERTIFICATE, ("access_grant", "web", b"web/", True))
    return replica


def machine_of(replica: Replica) -> StateMachine:
    return StateMachine(replica.state, MemoryStores(replica.disk), "n1", 1, Counters())


def turn(machine: StateMachine, letters: list[Any], now_us: int = 1) -> list[Code]:
    """Return the codes of the reads that one turn answers."""
    out = machine.handle(letters, Instant(now_us, 1))
    return [
        unpack_op_responses(x)[0].code for _to, msg in out for x in getattr(msg, "responses", ())
    ]


@pytest.mark.parametrize("meanwhile", ["nothing", "a put", "time"])
def test_thousands_of_polls_that_lose_their_grant_end_in_short_turns(meanwhile: str) -> None:
    """Else a thief could make every node stall at the moment when its rights are taken."""
    replica = restricted()
    count = 2_000
    machine = machine_of(replica)
    poll = pack([operation("watch", start=b"web/", end=b"web0", revision=1)])
    assert not turn(machine, [AwaitChanges(n, 500, poll, WEB, 60_000) for n in range(1, count + 1)])
    write_as(replica, NO_CERTIFICATE, ("access_remove", "web"))
    turns = [turn(machine, [])]
    state = replica.state
    if meanwhile == "a put":
        put = pack_batch("n2", 1, 1, (pack_request("anna", 0, 0, 0, (("put", b"web/a", b""),)),))
        entry = create_entry(
            state.checksum,
            index=state.applied_index + 1,
            term=1,
            kind=EntryKind.COMMANDS,
            cluster_time_ms=0,
            wall_ms=0,
            payload=put,
        )
        turns.append(turn(machine, [Apply((entry,))]))
    turns += [turn(machine, [], SECOND if meanwhile == "time" else 1) for _ in range(100)]
    assert [code for codes in turns for code in codes] == [Code.DENIED] * count
    assert max(map(len, turns)) < 100


def test_a_turn_ends_after_a_few_searches_through_thousands_of_names() -> None:
    replica = create_bootstrapped_replica()
    replica.state.access = Access(False, {f"n{n}": Permissions(()) for n in range(20_000)}, ())
    reads = Read(1, 0, (ClientRead(b"c", 2, pack([("access",)]), WEB),) * 100)
    assert 0 < len(turn(machine_of(replica), [reads])) < 10


def test_the_token_of_a_page_of_leases_is_no_lease_of_another_name() -> None:
    replica = restricted()
    write_as(replica, WEB, ("grant", 1, 60_000), ("grant", 3, 60_000))
    write_as(
        replica, WEB, *[("put", b"web/%d" % n, b"", None, 1) for n in range(MAX_KEYS_PER_LEASE)]
    )
    write_as(replica, Caller("other"), ("grant", 2, 60_000))
    (page,) = unpack_op_responses(run_to_completion(execute_read(replica.state, Leases(), WEB)))
    assert int.from_bytes(page.result[1][:8]) == 3


def test_a_writer_cannot_change_access_through_a_gateway_that_does_not_know_the_operation() -> None:
    """A gateway of an older version forwards unknown operations unchecked."""
    replica = restricted()
    before = replica.state.access
    ops = ("put", b"web/a", b""), ("access_forget", "web"), ("access_revoke", "admin", 2**62, 2**62)
    answers = replica.request(*ops, author="web", session=replica.session("web"), first=1)
    assert [answer.code for answer in answers] == [Code.OK, Code.DENIED, Code.DENIED]
    assert replica.state.access is before


@pytest.mark.parametrize("op", [("get", b"web/a"), ("list", b"web/", b"web0")], ids=["get", "list"])
def test_many_connections_give_a_user_no_more_turns_to_read(op: RawOp) -> None:
    replica = restricted()
    write_as(replica, WEB, ("put", b"web/a", bytes(MIB)))
    machine = machine_of(replica)
    clients = [b"%d" % number for number in range(50)]
    turn(
        machine,
        [Read(1, 0, tuple(ClientRead(each, SECOND, pack([op]), WEB, "web") for each in clients))],
    )

    other = Read(2, 0, (ClientRead(b"other", SECOND, pack([op]), Caller("other"), "other"),))
    out = [each for batch in ([other], [], []) for each in machine.handle(batch, Instant(1, 1))]
    assert 2 in [getattr(msg, "batch", 0) for _to, msg in out]


def test_only_the_first_denied_gets_are_explained() -> None:
    answer, _left = get(restricted().state, (Get(b"secret"),) * 100, WEB, NEVER_US)
    errors = unpack_response(answer)[0]
    assert [error.code for error in errors] == [Code.DENIED] * 100
    assert sum(bool(error.message) for error in errors) == MAX_DETAILED_ERRORS
