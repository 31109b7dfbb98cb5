"""The workload for `AsyncRegistration` and `AsyncDiscovery`."""

import asyncio
from dataclasses import dataclass

from dkv.recipes import AsyncDiscovery, AsyncRegistration
from tests.simulation.recipes.workload import Workload, started
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World

_SERVICE = "services/web"


@dataclass
class _Instance:
    registration: AsyncRegistration
    discovery: AsyncDiscovery[str]
    address: str


class DiscoveryWorkload(Workload):
    """Each client registers an address, changes its port now and then, and discovers the others."""

    client_count = 2

    def __init__(self, world: World, ttl: float) -> None:
        super().__init__(world, ttl)
        self._instances: dict[ClientProcess, _Instance] = {}

    async def use(self, client: ClientProcess) -> None:
        host = self.unique_name("host")
        registration = AsyncRegistration(client.kv, _SERVICE, host, ttl=self.ttl)
        instance = _Instance(registration, AsyncDiscovery(client.kv, _SERVICE), host)
        async with started(registration), started(instance.discovery):
            self._instances[client] = instance
            # The updates end, so that they cannot hide a failure to register again.
            for port in range(4):
                await asyncio.sleep(self.rng.uniform(0, 3))
                instance.address = f"{host}:{port}"
                await registration.update(instance.address)
            await registration.wait_closed()
        raise AssertionError("the registration has stopped")

    async def use_briefly(self, client: ClientProcess) -> None:
        async with AsyncRegistration(client.kv, _SERVICE, "host", ttl=self.ttl) as registration:
            await registration.update("host:80")
            async with AsyncDiscovery(client.kv, _SERVICE) as discovery:
                assert discovery.instances == ["host:80"]

    def active_clients(self) -> list[ClientProcess]:
        return [client for client in self.clients if client in self._instances]

    def check_safety(self) -> None:
        keys = [key.key.decode() for key in self.stored(_SERVICE)]
        for instance in self._instances.values():
            if instance.registration.registered:
                assert instance.registration.key in keys, "a missing instance counts as registered"
            hosts = [address.partition(":")[0] for address in instance.discovery.instances]
            assert len(hosts) == len(set(hosts)), f"an instance is listed twice: {hosts}"

    def check_liveness(self) -> None:
        self.expect(lambda: self.active_clients() == self.clients, "every client has started")
        self.expect(self._has_converged, "every client discovers exactly the live instances")

    def _has_converged(self) -> bool:
        live = [self._instances[client] for client in self.clients]
        addresses = {instance.address for instance in live}
        return all(
            instance.registration.registered and set(instance.discovery.instances) == addresses
            for instance in live
        )

    def check_after_cancellation(self) -> None:
        assert not self.stored(_SERVICE), "the instance is still registered"
