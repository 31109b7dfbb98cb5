"""Tests how members switch to the keys of a new CA, and that the old keys then stop working.

Certificate 0 of each node belongs to the old CA, and certificate 1 to the new one.
"""

import pytest

from dkv._errors import Code
from dkv._limits import MS, SECOND
from dkv_actors.core.cluster.key_rotation import CertificateChecks
from dkv_actors.core.messages.messages import IntroducedMember, MemberAddress
from tests.simulation.scenarios.stolen_keys import (
    check_forgeries_are_ignored,
    deliver_introduction,
    forge_introduction,
    get_record,
    to_introduced_members,
)
from tests.support.protocol.requests import pick_follower
from tests.support.seeds import seeds
from tests.support.simulator.admin import fake_key, parse_serial
from tests.support.simulator.world import World


class RotatingWorld(World):
    """A serving cluster whose nodes take the steps of a rotation separately."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self._finished: set[str] = set()
        for name, node in self.nodes.items():

            def is_trusted(certificate: bytes, name: str = name) -> bool:
                return name not in self._finished or parse_serial(certificate) > 1

            checks = CertificateChecks(parse_serial, is_trusted)
            node.spec = node.spec._replace(certificate_checks=checks)
        self.initial_leader = self.serve()

    def announce(self, name: str) -> None:
        self.load_certificates(name, **dict.fromkeys(self.names, (0, 1)))

    def switch(self, name: str) -> None:
        self.load_certificates(name, **dict.fromkeys(self.names, (1,)))

    def finish(self, name: str) -> None:
        self._finished.add(name)
        self.switch(name)

    def rotate_without(self, absent: str) -> list[str]:
        """Rotate the other nodes one by one, with a write after each step, and return them."""
        others = [name for name in self.names if name != absent]
        for step in (self.announce, self.switch, self.finish):
            for name in others:
                step(name)
                assert self.put(name, b"k", b"v").ok
                self.run(self.rng.choice((10 * MS, 2 * SECOND)))
        self.run(3 * SECOND)
        return others

    def connection_keys(self, source: str, name: str) -> tuple[bytes, ...]:
        node = self.nodes[source]
        return node.address_book.peer_list(node.raft.config).keys[name]


@pytest.mark.parametrize("seed", seeds(2))
def test_member_that_was_down_throughout_returns(seed: int) -> None:
    world = RotatingWorld(seed)
    leader = world.initial_leader
    absent = pick_follower(world)
    stolen = world.nodes[leader].raft.config.records
    world.crash(absent)
    others = world.rotate_without(absent)
    check_forgeries_are_ignored(world, *others, keys=stolen)
    # The returning member is needed for the quorum, although no log has its new key.
    world.crash(leader)
    world.finish(absent)
    world.start(absent)
    world.run_until(lambda: get_record(world, absent, absent).key == fake_key(absent, 1))
    assert world.get(absent, b"k").item


def check_recorded_key_ends_old_one(seed: int) -> None:
    """The other nodes still have the old certificate, and still trust its CA."""
    world = RotatingWorld(seed)
    name = pick_follower(world)
    stolen = get_record(world, name, name)
    for node in world.names:
        world.announce(node)
    world.switch(name)
    world.run(3 * SECOND)
    assert world.connection_keys(world.initial_leader, name) == (fake_key(name, 1),)
    check_forgeries_are_ignored(world, *world.names, keys=(stolen,))


def test_recorded_key_ends_old_one() -> None:
    check_recorded_key_ends_old_one(1)


def check_retired_key_is_cut_off(seed: int) -> None:
    """A member keeps running with the old key, which remains in its record."""
    world = RotatingWorld(seed)
    leader = world.initial_leader
    name = pick_follower(world)
    others = [other for other in world.names if other != name]
    for node in world.names:
        world.announce(node)
    for step in (world.switch, world.finish):
        for node in others:
            step(node)
        world.run(4 * SECOND)
    members = world.call_admin(leader, "member_list").members
    assert [info.name for info in members if not info.alive] == [name]
    assert world.request_join(name, leader) is Code.CERTIFICATE_REFUSED
    check_forgeries_are_ignored(world, *others, keys=(get_record(world, leader, name),))

    # Introductions neither pass the key on nor revive it.
    source, target = others
    config = world.nodes[source].raft.config
    hello = world.nodes[source].address_book.make_introduction(config)
    assert fake_key(name) not in [member.key for member in hello.members]
    forged = forge_introduction(world, source, target, *to_introduced_members(config.records))
    deliver_introduction(world, target, forged)
    assert world.connection_keys(target, name) == (fake_key(name, 1),)


def test_retired_key_is_cut_off() -> None:
    check_retired_key_is_cut_off(1)


def test_malformed_introduced_key_is_not_dialed() -> None:
    world = RotatingWorld(1)
    member = IntroducedMember(7, MemberAddress("n3", "n3:2380", ""), b"short")
    deliver_introduction(world, "n2", forge_introduction(world, "n1", "n2", member))
    assert world.connection_keys("n2", "n3") == (fake_key("n3"),)
