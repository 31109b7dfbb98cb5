"""No operation gives the gateway much more work than it is charged for.

Each turn processes queued messages until their charges add up to `TURN_BUDGET`. A flood of an
undercharged operation would therefore make every turn long, and delay all other users.
"""

import pytest

from dkv._limits import RequestLimits
from dkv._protocol.ops import OPERATIONS
from dkv._protocol.schema import RawOp
from dkv._protocol.validation import Validator
from dkv._release import CURRENT_RELEASE
from dkv_actors.core.messages.address import Instant
from dkv_actors.gateway.intake import TURN_BUDGET
from tests.support.actors.gateway_harness import GatewayHarness
from tests.support.protocol.costly_operations import build_operation, fill_message
from tests.support.work import count_lines
from tests.unit.actors.gateway.helpers import build_messages

# The limits are in lines per unit of the budget, and about 1.5 times the costliest operation's.
MAX_LINES = 550
MAX_BATCHED_LINES = 300
# A message full of large transactions is charged 13 budgets, but others wait for only four turns.
MAX_BATCHED_TXN_LINES = 2_000
# An admin's operations are admitted, and most of a reader's are denied.
USERS = ("admin", "reader")


def measure_flood(user: str, ops: tuple[RawOp, ...], turns: int) -> float:
    """Return the lines that the gateway executes per unit of its budget during a flood."""
    harness = GatewayHarness(secure=True)
    harness.authenticate("anna", "admin", "admin")
    harness.authenticate("bert", "reader", "reader")
    gateway = harness.gateway
    now = Instant(harness.now_us, harness.wall_ms)
    # This uses up the first turn's budget, so that the whole flood is queued.
    blocker = build_messages(("status",), user="admin")
    messages_per_turn = TURN_BUDGET // len(ops) + 1
    flood = build_messages(*ops, count=turns * messages_per_turn + 1, user=user)
    gateway.handle([*blocker, *flood], now)
    lines = sum(count_lines(lambda: gateway.handle([], now)) for _ in range(turns))
    assert gateway.deadline == 0, "part of the flood should still be queued"
    return lines / (turns * TURN_BUDGET)


def test_every_operation_has_a_valid_example() -> None:
    """An invalid operation would be rejected before it costs anything."""
    validator = Validator(RequestLimits(), CURRENT_RELEASE.level)
    for name, kind in OPERATIONS.items():
        assert validator.parse(build_operation(name, b"app/")).kind is kind


@pytest.mark.ci
@pytest.mark.parametrize("name", OPERATIONS)
def test_flood_of_single_operations_keeps_turns_short(name: str) -> None:
    op = build_operation(name, b"app/")
    for user in USERS:
        assert measure_flood(user, (op,), turns=1) < MAX_LINES, user


@pytest.mark.ci
@pytest.mark.parametrize("name", OPERATIONS)
def test_flood_of_full_messages_keeps_turns_short_on_average(name: str) -> None:
    """A message is decoded as a whole, and a full one takes the budgets of four turns."""
    op = build_operation(name, b"app/")
    max_lines = MAX_BATCHED_TXN_LINES if name == "txn" else MAX_BATCHED_LINES
    for user in USERS:
        assert measure_flood(user, fill_message(op), turns=4) < max_lines, user


@pytest.mark.parametrize("name", ["authenticate", "txn"])
def test_unauthenticated_flood_keeps_turns_short(name: str) -> None:
    """All operations but `authenticate` are rejected alike, before they are decoded."""
    op = build_operation(name, b"app/")
    for ops in ((op,), fill_message(op)):
        assert measure_flood("unauthenticated", ops, turns=1) < MAX_LINES
