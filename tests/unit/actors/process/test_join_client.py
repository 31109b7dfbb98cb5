"""What a new node learns from the response to `join`, and keeps for its next start."""

from pathlib import Path

import pytest

from dkv.cluster.address_book import AddressBook
from dkv.limits import SECOND
from dkv.messages.messages import MemberAddress, MemberCertificate, PeerList
from dkv.raft.configuration import initial_configuration
from dkv_actors.assembly import lacks_own_entry
from dkv_actors.process.join_client import configuration_in
from dkv_actors.process.member_addresses import MemberAddresses
from dkv_actors.settings import Settings
from tests.support.operator import certificate_of, key_of, serial_of
from tests.support.stores import MemoryLogStore
from tests.support.world import World


@pytest.mark.parametrize("is_leader_of_0_4", [False, True])
def test_the_members_in_the_response_overrule_old_certificates_also_after_a_restart(
    tmp_path: Path, is_leader_of_0_4: bool
) -> None:
    world = World(seed=1, names=("n1",))
    world.serve()
    response = world.join("n2", "n1", learner=True)
    if is_leader_of_0_4:
        del response["configuration"]
    settings = Settings("n2", tmp_path)
    members = MemberAddresses(settings, is_member=False)
    members.adopt(configuration_in(response, {"n1": key_of("n1")}))
    members.save()
    members.close()
    restarted = MemberAddresses(settings, is_member=True)
    restarted.close()

    outdated = PeerList(
        members=(
            MemberAddress("n1", "n1:2380", key_of("n1", -1), ""),
            MemberAddress("n9", "n9:2380", key_of("n9"), ""),
        ),
        certificates=(MemberCertificate("n1", certificate_of("n1", -1)),),
    )
    replayed = initial_configuration(("n1", "n9"))
    disk = world.nodes["n2"].raft.disk_id
    book = AddressBook("n2", disk, replayed, outdated, serial_of, restarted.join_config)
    assert not book.is_bootstrapping(replayed)
    assert book.effective_config(replayed).members == world.nodes["n1"].raft.config.members
    assert book.names(replayed) == ("n1", "n2")
    assert book.lookup_key("n1") == key_of("n1")


def test_a_log_tells_whether_it_has_reached_the_entry_that_added_its_node() -> None:
    world = World(seed=1, names=("n1",))
    world.serve()
    world.join("n2", "n1")
    disk = world.nodes["n2"].disk
    assert lacks_own_entry(MemoryLogStore(disk))
    world.run(2 * SECOND)
    assert not lacks_own_entry(MemoryLogStore(disk))
