"""No read or write gives the state machine much more work than it is charged for.

Operations charge their estimated duration to `State.budget`, and a turn ends when its share is
spent. A flood of an undercharged operation would therefore make every turn long, and delay all
other users.
"""

from typing import Any

import pytest
from msgspec.msgpack import encode

from dkv._errors import Code
from dkv._limits import NEVER_US
from dkv._packing import pack
from dkv._protocol.ops import OPERATIONS
from dkv._release import CURRENT_RELEASE
from dkv.testing._store import DictStore
from dkv_actors.core.counters import Counters
from dkv_actors.core.kv.state import State
from dkv_actors.core.messages.address import Instant
from dkv_actors.core.messages.entries import EntryKind, create_entry, pack_bootstrapped
from dkv_actors.core.messages.messages import Apply, AwaitChanges, ClientRead, Read
from dkv_actors.core.messages.payloads import TRUSTED_CALLER, Request, pack_batch
from dkv_actors.state_machine.state_machine import StateMachine
from tests.support.actors.replica import Replica, unpack_op_responses, write_as
from tests.support.protocol.costly_operations import SESSION, build_operation, build_setup
from tests.support.protocol.requests import txn
from tests.support.work import count_lines

# Most operations execute 5 to 10 lines per charged microsecond, and the costliest 12.
MAX_LINES_PER_US = 15
# The work of a turn and of passing on a request, which does not depend on the data.
OVERHEAD_LINES = 1_000
PREFIX = b"app/"
NOW = Instant(1, 1)
# These operations change what the examples of other operations create.
PREREQUISITES = {
    "take": ["copy"],
    "access_unrevoke": ["access_revoke"],
    "access_user_delete": ["access_user_add"],
    "access_password": ["access_user_add"],
    "access_assign": ["access_user_add", "access_role_add"],
    "access_unassign": ["access_user_add", "access_role_add", "access_assign"],
    "access_role_delete": ["access_role_add"],
    "access_role_grant": ["access_role_add"],
    "access_role_remove": ["access_role_add", "access_role_grant"],
}
# All other examples must succeed, because a failure may skip the expensive part.
EXPECTED_ERRORS = {"access_token_key": Code.CONDITION_FAILED}


def create_machine(name: str) -> tuple[StateMachine, State]:
    """Return an idle state machine with the data that an operation needs, and its state."""
    replica = Replica()
    # Reads of the store count as work, so it must not spend lines on simulating a disk.
    store: Any = DictStore()
    replica.state = State(store, replica.limits)
    replica.apply_entry(EntryKind.BOOTSTRAPPED, pack_bootstrapped(CURRENT_RELEASE.level))
    assert replica.session() == SESSION
    replica.request(*build_setup(PREFIX))
    for prerequisite in PREREQUISITES.get(name, ()):
        write_as(replica, TRUSTED_CALLER, build_operation(prerequisite, PREFIX))
    machine = StateMachine(replica.state, store, "n1", 1, Counters())
    machine.handle([], NOW)
    return machine, replica.state


def build_message(name: str, state: State) -> Apply | AwaitChanges | Read:
    """Return the message in which an operation reaches the state machine."""
    op = build_operation(name, PREFIX)
    ops = (txn(op) if name == "take" else op,)
    if OPERATIONS[name].is_long_poll:
        return AwaitChanges(1, 1_000, pack(ops), TRUSTED_CALLER, 60_000)
    if OPERATIONS[name].route == "read":
        return Read(1, 0, (ClientRead(b"client", NEVER_US, pack(ops), TRUSTED_CALLER),))
    request = Request("anna", 0, 0, 0, b"", ops, TRUSTED_CALLER.credentials)
    entry = create_entry(
        state.checksum,
        index=state.applied_index + 1,
        term=state.term,
        kind=EntryKind.COMMANDS,
        cluster_time_ms=0,
        timestamp_ms=0,
        payload=pack_batch("n1", 1, 1, (encode(request),)),
    )
    return Apply((entry,))


@pytest.mark.ci
@pytest.mark.parametrize(
    "name", [name for name, kind in OPERATIONS.items() if kind.route in ("read", "write")]
)
def test_work_is_bounded_by_charge(name: str) -> None:
    machine, state = create_machine(name)
    request = build_message(name, state)
    outbox = []

    def serve() -> None:
        outbox.extend(machine.handle([request], NOW))
        while machine.deadline <= NOW.us:
            outbox.extend(machine.handle([], NOW))

    spent_before_us = state.budget.spent_us
    lines = count_lines(serve)
    charge_us = state.budget.spent_us - spent_before_us

    [packed] = [response for _to, msg in outbox for response in getattr(msg, "responses", ())]
    [response] = unpack_op_responses(packed)
    assert response.code is EXPECTED_ERRORS.get(name, Code.OK), response.message
    assert lines <= OVERHEAD_LINES + MAX_LINES_PER_US * charge_us
