"""A gateway has one batch of heavy writes under way."""

from collections.abc import Callable

import pytest

from dkv.errors import Code
from dkv.limits import HEAVY_BATCH_WAIT_US, MS
from dkv.messages import Refused
from tests.harness.gateway_harness import GatewayHarness
from tests.simulation.scenarios.asking import txn

COPIES = [("copy", b"a", b"b")] * 9


def test_short_deadlines_do_not_let_a_client_pile_up_work() -> None:
    node = GatewayHarness()
    for _ in range(20):
        node.send(*COPIES, ttl_ms=10)
        node.wait(20 * MS)
    assert len(node.posted().requests) == 4


def test_messages_of_transactions_that_revoke_do_not_pile_up() -> None:
    node = GatewayHarness()
    for first in range(1, 1_000, 100):
        node.send(*[txn(("revoke", 1))] * 100, session=1, first=first, lowest=1, ttl_ms=10)
        node.wait(20 * MS)
    assert len(node.posted().requests) == 1


def apply_a_later_batch(node: GatewayHarness, _batch: int) -> None:
    node.send(("put", b"k", b""))
    node.wait(20 * MS)
    node.apply(node.posted().batch)


@pytest.mark.parametrize(
    "end",
    [
        GatewayHarness.apply,
        apply_a_later_batch,
        lambda node, batch: node.handle(Refused(batch, Code.QUOTA)),
        lambda node, _batch: node.lead("n2", 2),
        lambda node, _batch: node.wait(HEAVY_BATCH_WAIT_US),
    ],
)
def test_the_next_batch_starts_when_one_has_ended_or_is_lost(
    end: Callable[[GatewayHarness, int], None],
) -> None:
    node = GatewayHarness()
    node.send(*COPIES, ttl_ms=60_000)
    end(node, node.posted().batch)
    assert len(node.posted().requests) == 4
