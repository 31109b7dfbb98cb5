"""A client with which the real download code takes a backup of a simulated cluster."""

from collections.abc import Callable
from typing import Any, cast

from dkv._errors import parse_error
from dkv._protocol import ops
from dkv.client import Client
from dkv.client._blocking.methods import SyncMethods
from dkv.client._engine.calls import CallSpec
from dkv.client._engine.grouping import CallResult
from tests.support.simulator.node_specs import update_spec
from tests.support.simulator.world import World


class _SimulatedClient(SyncMethods):
    consistency = "linearizable"

    def __init__(self, world: World, choose_node: Callable[[], str]) -> None:
        self._world = world
        self._choose_node = choose_node

    def _call(self, request: CallSpec[Any], timeout: float | None = None) -> Any:
        fields = ops.explicit_arguments(request.op)
        header = {"ttl_ms": int((timeout or 2) * 1_000)}
        node = self._choose_node()
        outcome = self._world.call(node, "snapshot", header, **fields)
        if outcome.error:
            raise parse_error(outcome.error)
        return request.parse(CallResult(outcome.result, outcome.revision, node))


def connect(world: World, choose_node: Callable[[], str] = lambda: "n1") -> Client:
    """Return a client that calls `choose_node` before each request."""
    return cast(Client, _SimulatedClient(world, choose_node))


def single_node(seed: int = 1, **spec: Any) -> World:
    world = World(seed=seed, names=["n1"])
    world.nodes["n1"].spec = update_spec(world.nodes["n1"].spec, **spec)
    world.serve()
    return world
