"""Real nodes: members are added, removed, moved and replaced, and no acknowledged write is lost."""

import asyncio
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from dkv.client import RequestError
from dkv.errors import Code, ExitCode
from dkv.release import CURRENT_RELEASE
from tests.support.processes.cluster import Cluster
from tests.support.processes.membership import Operator
from tests.support.waiting import wait_until
from tests.system.node.test_faults import Counter


async def count_while(cluster: Cluster, work: Callable[[], None]) -> None:
    """Let two clients increment a counter during the work.

    Its value must fit what they were told.
    """
    counter = Counter()
    names = list(cluster.names)
    async with (
        cluster.async_client(*names, timeout=30.0, pin=False) as one,
        cluster.async_client(*names, timeout=30.0, pin=False) as two,
    ):
        users = [asyncio.create_task(counter.run(client, b"count")) for client in (one, two)]
        await counter.reach(20)
        await asyncio.to_thread(work)
        await counter.reach(20)
        counter.running = False
        await asyncio.gather(*users)
        item = await one.get(b"count")
    assert item is not None
    value = int(item.value or b"0")
    assert counter.acknowledged <= value <= counter.acknowledged + counter.unknown


def test_three_members_become_five_and_three_again_and_the_leader_is_removed(
    cluster: Cluster,
) -> None:
    operator = Operator(cluster)

    def work() -> None:
        operator.add_next()
        operator.add_next()
        operator.remove(operator.leader())
        operator.remove("n1" if "n1" in operator.members() else "n2")

    asyncio.run(count_while(cluster, work))
    left = operator.members()
    assert len(left) == 3
    assert {m["alive"] for m in left.values()} == {True}


def test_a_removed_learner_ends_although_no_member_writes_to_it(cluster: Cluster) -> None:
    operator = Operator(cluster)
    operator.add("n4", learner=True)
    cluster.wait_serving("n4")
    cluster.stop("n4")
    operator.remove("n4")
    cluster.start("n4", join="")  # it knows nobody whom it could ask for an invitation
    assert cluster.wait("n4") == ExitCode.REMOVED
    assert "n4 was removed from its cluster" in cluster.read_log("n4")


@pytest.mark.smoke
def test_a_lost_disk_is_replaced_under_its_name(cluster: Cluster) -> None:
    operator = Operator(cluster)
    with cluster.client() as kv:
        kv.put(b"before", b"1")
    lost = next(n for n in cluster.names if n != operator.leader())
    asyncio.run(count_while(cluster, lambda: operator.replace(lost)))
    with cluster.client(lost, consistency="serializable") as kv:
        item = kv.get(b"before")
    assert item is not None
    cluster.kill(lost)
    cluster.start(lost, join="")  # as a normal member, with its saved addresses
    cluster.wait_serving(lost)


def test_an_uninvited_node_is_told_the_next_command_and_can_join_later(cluster: Cluster) -> None:
    cluster.prepare_join("n4")
    cluster.start("n4")
    wait_until(lambda: "dkvctl member add n4" in cluster.read_log("n4"), "n4 says what to type")
    with cluster.client() as kv:
        assert len(kv.execute("member_list")["members"]) == 3  # its certificate is no invitation
        kv.execute("member_add", name="n4")
    cluster.wait_serving("n4")


def test_all_nodes_can_move_to_new_ports_at_once(cluster: Cluster) -> None:
    with cluster.client() as kv:
        kv.put(b"before", b"1")
    assert set(cluster.stop().values()) == {0}
    cluster.reassign_ports()
    cluster.start()
    cluster.wait_serving()
    with cluster.client() as kv:
        item = kv.get(b"before")
        assert item is not None
        assert kv.put(b"after", b"2").revision > item.key_revision

    def where() -> set[str]:
        return {str(m["peer_address"]) for m in Operator(cluster).members().values()}

    expected = {f"127.0.0.1:{port}" for port in cluster.peer_ports.values()}
    wait_until(lambda: where() == expected, "the log has the new addresses")


@pytest.mark.smoke
def test_leadership_is_transferred_on_request_and_when_the_leader_stops(cluster: Cluster) -> None:
    operator = Operator(cluster)
    transferee = next(n for n in cluster.names if n != operator.leader())
    operator.transfer(transferee)
    wait_until(lambda: operator.leader() == transferee, f"{transferee} leads")
    cluster.stop(transferee)
    others = [n for n in cluster.names if n != transferee]
    with cluster.client(*others) as kv:
        kv.put(b"k", b"v")
        status = [kv.status(place) for place in range(len(others))]
    counters = [s["consensus"]["counters"] for s in status]
    assert sum(c.get("takeovers", 0) for c in counters) >= 1


def refused(ask: Callable[[], object]) -> Code:
    with pytest.raises(RequestError) as caught:
        ask()
    return caught.value.code


def test_impossible_membership_requests_are_refused_with_their_code(node: Cluster) -> None:
    with node.client() as kv:
        assert refused(lambda: kv.execute("member_remove", name="n9")) is Code.NO_SUCH_MEMBER
        assert refused(lambda: kv.execute("member_add", name="n1")) is Code.ALREADY_MEMBER
        assert refused(lambda: kv.execute("member_add", name="../x")) is Code.BAD_REQUEST
        assert refused(lambda: kv.execute("member_promote", name="n1")) is Code.NOT_A_LEARNER
        assert refused(lambda: kv.execute("leader_transfer", name="n9")) is Code.NO_SUCH_MEMBER
        garbage = b"no certificate"
        ask = {"name": "n1", "certificate": garbage}
        assert refused(lambda: kv.execute("member_update", **ask)) is Code.CERTIFICATE_REFUSED
        joined = {"name": "n4", "disk": 5, "level": CURRENT_RELEASE.level}
        assert refused(lambda: kv.execute("join", **joined)) is Code.CANNOT_GROW


def test_a_new_member_that_dies_before_it_knows_the_others_finds_them_again(
    cluster: Cluster,
) -> None:
    """It was told only its own address.

    Until the others learn its new boot id, they write to the old one.
    """
    with cluster.client() as kv:
        kv.execute("member_add", name="n4", learner=False, peer_address="", client_address="")
    cluster.prepare_join("n4")
    itself = {
        "initial_cluster": f"n4={cluster.hosts['n4']}:{cluster.peer_ports['n4']}",
        "advertise_nodes": f"n4={cluster.hosts['n4']}:{cluster.client_ports['n4']}",
    }
    cluster.start("n4", **itself)
    while "is a member now" not in cluster.read_log("n4"):
        assert cluster.processes["n4"].poll() is None
    cluster.kill("n4")
    cluster.start("n4", **itself)
    cluster.wait_serving("n4")


def test_a_new_member_with_only_its_own_certificate_remembers_the_members_keys(
    cluster: Cluster, tmp_path: Path
) -> None:
    """The keys are in the log, of which it has nothing yet when it dies.

    It received them when it joined.

    Without them it could neither accept nor reach any member.
    """
    with cluster.client() as kv:
        kv.execute("member_add", name="n4", learner=False, peer_address="", client_address="")
    cluster.prepare_join("n4")
    for file in ("n4.cert", "n4.key"):
        shutil.copy(cluster.directory / "certs" / file, tmp_path)
    own = {"peer_cert_file": f"{tmp_path}/n4.cert", "peer_key_file": f"{tmp_path}/n4.key"}
    members = list(cluster.processes)
    cluster.start("n4", **own)
    while "is a member now" not in cluster.read_log("n4"):
        assert cluster.processes["n4"].poll() is None
    for name in members:  # before its port is open
        cluster.pause(name)
    wait_until(lambda: "listening" in cluster.read_log("n4"), "n4 has noted that it has joined")
    cluster.kill("n4")
    for name in members:
        cluster.resume(name)
    cluster.start("n4", **own)
    cluster.wait_serving("n4")
