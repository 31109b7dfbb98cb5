"""Tests that during a rolling upgrade, no member applies an operation that another lacks.

The new release is `tests.support.compatibility.next_release`, which adds a feature of each kind.
`World` compares the states of all nodes after every entry.

The operation `put_new` sets a key only if it is absent, and the new last argument of `delete`
deletes a key only if its revision is lower.
"""

from random import Random

import pytest

from dkv._errors import ExitCode
from dkv._limits import MS, SECOND
from dkv._release import CURRENT_RELEASE
from dkv_actors.core.limits import StateLimits
from dkv_actors.core.raft.settings import RETENTION, LogRetention
from tests.simulation.scenarios.helpers import (
    PUT_NEW,
    SHORT_LOG,
    check_convergence,
    wait_for_upgrade,
)
from tests.support.compatibility.next_release import NEXT
from tests.support.protocol.outcome import Outcome
from tests.support.protocol.requests import execute_op, session_header, txn
from tests.support.seeds import seeds
from tests.support.simulator.load_clients import LoadClient, stop_and_verify
from tests.support.simulator.world import World

DELETE_BEFORE = ("delete", b"old", None, 1)  # Only the next release has the last argument.
_PUT = ("put", b"compared", b"v")
_IF_EMPTY = ("size", "=", 0, b"absent")
NEW_TXNS = {
    "target": txn(_PUT, when=[_IF_EMPTY]),
    "relation": txn(_PUT, when=[("version", ">=", 0, b"absent")]),
    "operation": txn(_PUT, ("lease_renew", 1)),
    "nested": txn(txn(_PUT, when=[_IF_EMPTY])),
    "branch not taken": txn(_PUT, otherwise=[txn(when=[_IF_EMPTY])]),
}


class NewFeatureClient:
    """A client that keeps using the next release's features through random nodes.

    Sent alone, an unsupported operation is rejected by the gateway. A request in a session is
    proposed as a unit, so the client also sends the new operations there, between supported
    operations, which is the only way for them to reach the log. A transaction with a new part
    reaches the log through any upgraded node.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = Random(world.rng.getrandbits(64))
        self._session = 0
        self._sequence = 0
        self._is_stopped = False
        self.gateway_rejections = 0
        self.apply_rejections = 0
        self.executed_count = 0
        self._send_next()

    def _send_next(self) -> None:
        if self._is_stopped:
            return
        world = self._world
        node = self._rng.choice(self._world.names)
        if not self._session:
            world.on_outcomes(world.submit(node, "open_session"), 1, self._on_session_opened)
        elif self._rng.random() < 0.5:
            op = self._rng.choice((PUT_NEW, DELETE_BEFORE, NEW_TXNS["target"]))
            world.on_outcomes(world.send(node, op), 1, self._on_single_response)
        else:
            self._sequence += 4
            first = self._sequence
            ops = ("put", b"old", b"v"), PUT_NEW, DELETE_BEFORE, ("delete", b"new")
            request_id = world.send(
                node, *ops, session=self._session, first_sequence=first, lowest_sequence=first
            )
            world.on_outcomes(request_id, 4, self._on_session_response)
        world.after(self._rng.randint(5, 50) * MS, self._send_next)

    def _on_session_opened(self, outcomes: list[Outcome]) -> None:
        if outcomes[0].ok:
            self._session = outcomes[0].result[0]

    def _on_single_response(self, outcomes: list[Outcome]) -> None:
        if self._was_executed(outcomes[0]):
            self.executed_count += 1
        elif outcomes[0].code == "unsupported":
            self.gateway_rejections += 1

    def _on_session_response(self, outcomes: list[Outcome]) -> None:
        if not outcomes[0].ok:
            return
        executed_flags = {self._was_executed(outcome) for outcome in outcomes[1:3]}
        assert len(executed_flags) == 1, outcomes
        self.executed_count += executed_flags == {True}
        self.apply_rejections += executed_flags == {False}

    def _was_executed(self, outcome: Outcome) -> bool:
        """Return whether the operation was executed, which requires all nodes to be upgraded."""
        releases = {node.spec.settings.raft.release for node in self._world.nodes.values()}
        assert not outcome.ok or releases == {NEXT}, f"seed {self._world.seed}: {releases}"
        return outcome.ok

    def stop(self) -> None:
        self._is_stopped = True


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(3))
def test_new_features_are_rejected_until_last_node_is_upgraded(seed: int) -> None:
    """Nodes are upgraded one by one under load, with random crashes, restarts and downgrades."""
    # The replicas compare their state hashes every 64 entries.
    world = World(seed, limits=StateLimits(state_hash_entries=64))
    rng = Random(seed)
    world.serve()
    clients = [LoadClient(world, number) for number in range(3)]
    for client in clients:
        client.start()
    new_client = NewFeatureClient(world)
    order = rng.sample(world.names, len(world.names))
    steps = [(name, NEXT) for name in order]
    if rng.random() < 0.4:
        steps[1:1] = [(order[0], CURRENT_RELEASE), (order[0], NEXT)]
    for name, release in steps:
        assert world.feature_levels() == {CURRENT_RELEASE.level}
        world.run(rng.randint(50, 800) * MS)
        (world.crash if rng.random() < 0.5 else world.stop)(name)
        world.run(rng.randint(0, 800) * MS)
        world.install(name, release)
        world.start(name)
        if rng.random() < 0.4:
            world.run(rng.randint(0, 500) * MS)
            world.restart(rng.choice(world.names))
        world.run_until(world.is_serving)
    wait_for_upgrade(world)
    executed_count = new_client.executed_count
    world.run(SECOND)
    new_client.stop()
    assert new_client.gateway_rejections
    assert new_client.apply_rejections
    assert new_client.executed_count > executed_count
    for name in world.names:
        [first_put, second_put] = world.call_many(name, *[("put_new", name.encode(), b"v")] * 2)
        assert (first_put.ok, second_put.result) == (True, 0)
        assert (
            world.call_many(name, ("delete", name.encode(), None, first_put.result))[0].result == 0
        )
        assert world.call_many(name, ("delete", name.encode(), None, first_put.result + 1))[
            0
        ].result
    stop_and_verify(world, clients)
    assert world.exits == []


@pytest.mark.parametrize("part", NEW_TXNS)
def test_new_part_of_transaction_waits_for_last_node(part: str) -> None:
    """Old and new replicas must even agree on the error, which the session stores."""
    world = World(1)
    world.install("n1", NEXT)
    world.serve()
    header = session_header(world.open_session("n1"))
    outcome = execute_op(world, "n1", NEW_TXNS[part], **header)
    check_convergence(world)
    assert outcome.code == "unsupported"
    assert "start all members" in outcome.error_message
    assert execute_op(world, "n2", NEW_TXNS[part]).code == "unsupported"
    for name in ("n2", "n3"):
        world.reinstall(name)
        world.run_until(world.is_serving)
    wait_for_upgrade(world)
    succeeded, *_rest = execute_op(world, "n2", NEW_TXNS[part]).result
    assert succeeded
    check_convergence(world)


def test_upgraded_cluster_keeps_feature_level_after_restart() -> None:
    """Each state machine must persist the feature level as of its last applied entry."""
    world = World(7)
    world.serve()
    for name in world.names:
        world.reinstall(name)
        world.run_until(world.is_serving)
    wait_for_upgrade(world)
    world.run(3 * SECOND)  # state.db has the entry that raised the level.
    for name in world.names:
        world.restart(name)
    world.run_until(world.is_serving)
    assert all(
        world.call_many(name, ("put_new", name.encode(), b"v"))[0].ok for name in world.names
    )


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(4))
@pytest.mark.parametrize("retention", [RETENTION, SHORT_LOG], ids=["from log", "from snapshot"])
def test_downgraded_node_exits_without_applying_new_entries(
    seed: int, retention: LogRetention
) -> None:
    """The node crashes before it learns of the new level, and returns with the old release."""
    world = World(seed, retention=retention)
    leader = world.serve()
    follower = next(name for name in world.names if name != leader)
    for name in (follower, *(name for name in world.names if name != follower)):
        world.reinstall(name)
        world.run_until(world.is_serving)
    world.run_until(lambda: NEXT.level in world.feature_levels())
    leader = world.leader() or ""
    follower = next(name for name in world.names if name != leader)
    assert world.nodes[follower].raft.config.feature_level == CURRENT_RELEASE.level
    world.crash(follower)
    world.run(SECOND)
    for number in range(30):
        assert world.call_many(leader, ("put_new", b"%d" % number, b"v"))[0].ok
    world.run(2 * SECOND)
    disk = world.nodes[follower].disk
    applied_index = disk.meta.applied_index
    last = max(disk.entries)
    world.reinstall(follower, CURRENT_RELEASE)
    world.run_until(lambda: world.nodes[follower].exit_error is not None)
    assert world.exits == [(follower, ExitCode.UPGRADE_REQUIRED.name.lower())]
    assert (disk.meta.applied_index, max(disk.entries)) == (applied_index, last)
    world.reinstall(follower)
    wait_for_upgrade(world)
