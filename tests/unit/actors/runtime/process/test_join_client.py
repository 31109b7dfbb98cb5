"""Tests for the membership that a new node learns from the join response."""

from pathlib import Path

from dkv._limits import SECOND
from dkv_actors.core.cluster.address_book import AddressBook
from dkv_actors.core.cluster.key_rotation import CertificateChecks
from dkv_actors.core.messages.messages import MemberAddress, PeerList
from dkv_actors.core.raft.configuration import initial_configuration, unpack_configuration
from dkv_actors.runtime.assembly import lacks_own_entry
from dkv_actors.runtime.process.member_addresses import MemberAddresses
from dkv_actors.runtime.settings import Settings
from tests.support.simulator.admin import (
    fake_key,
    fake_member_certificate,
    parse_serial,
)
from tests.support.simulator.world import World
from tests.support.stores import MemoryLogStore


def test_join_response_overrides_stale_certificates_after_restart(tmp_path: Path) -> None:
    world = World(seed=1, names=("n1",))
    world.serve()
    response = world.join("n2", "n1", learner=True)
    settings = Settings("n2", tmp_path)
    members = MemberAddresses(settings, is_member=False)
    members.adopt(unpack_configuration(response.configuration))
    members.save()
    members.close()
    restarted = MemberAddresses(settings, is_member=True)
    restarted.close()

    # Outdated startup settings: an older certificate for n1 (number -1), and a non-member n9.
    stale_peers = PeerList((MemberAddress("n1", "n1:2380", ""), MemberAddress("n9", "n9:2380", "")))
    files = (fake_member_certificate("n1", -1), fake_member_certificate("n9"))
    checks = CertificateChecks(parse_serial)
    initial_config = initial_configuration(("n1", "n9"))
    disk_id = world.nodes["n2"].raft.disk_id
    address_book = AddressBook(
        "n2", disk_id, initial_config, stale_peers, files, checks, restarted.join_config
    )
    assert not address_book.is_bootstrapping(initial_config)
    assert (
        address_book.effective_config(initial_config).members
        == world.nodes["n1"].raft.config.members
    )
    assert address_book.names(initial_config) == ("n1", "n2")
    assert address_book.keys("n1", initial_config) == (fake_key("n1"),)


def test_lacks_own_entry_until_membership_change_is_replicated() -> None:
    """A node's own entry is the configuration change that made the node a member."""
    world = World(seed=1, names=("n1",))
    world.serve()
    world.join("n2", "n1")
    disk = world.nodes["n2"].disk
    assert lacks_own_entry(MemoryLogStore(disk))
    world.run(2 * SECOND)
    assert not lacks_own_entry(MemoryLogStore(disk))
