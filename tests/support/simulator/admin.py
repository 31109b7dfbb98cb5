"""What an operator does with the members of a simulated cluster: add, join, remove, transfer,
upgrade.

It sends requests to consensus as a gateway does. `tests.support.simulator.world.World` inherits it.
"""

from hashlib import blake2b
from pathlib import Path
from typing import Any

import msgpack

from dkv.cluster.admin_requests import AdminRequest, pack_request
from dkv.errors import Code
from dkv.limits import MS, SECOND
from dkv.messages.address import Local
from dkv.messages.messages import AdminCall, AdminResponse, MemberAddress, PeerList
from dkv.release import CURRENT_RELEASE, Release
from dkv_actors.assembly import assemble
from tests.support import next_release
from tests.support.next_release import NEXT
from tests.support.simulator.plans import update_plan

FIRST_ADMIN_BATCH = 1 << 40  # batch numbers that no gateway uses
_DEFAULTS: dict[str, dict[str, Any]] = {
    "member_add": {"peer_address": "", "client_address": "", "learner": False},
    "join": {"level": CURRENT_RELEASE.level},
    "member_remove": {"force": False},
    "member_promote": {"force": False},
    "member_update": {"peer_address": "", "client_address": "", "certificate": b""},
    "leader_transfer": {"name": ""},
}


def fake_key(name: str, certificate: int = 0) -> bytes:
    """Return the CURVE key of a node's first certificate, or of a later one."""
    return blake2b(f"{name} {certificate}".encode(), digest_size=32).digest()


def fake_certificate(name: str, certificate: int = 0) -> bytes:
    """The text of that certificate."""
    return f"{name} {certificate + 1}".encode()


def parse_serial(text: bytes) -> int:
    return int(text.split()[1]) if text else 0


class AdminMixin:
    """The part of `World` that manages members."""

    names: tuple[str, ...]
    nodes: dict[str, Any]
    admin_responses: dict[int, AdminResponse]
    _last_request_id: int
    deliver: Any
    run: Any
    run_until: Any
    start_node: Any
    crash: Any
    leader: Any

    def create_joining_node(self, name: str, certificate: int = 0) -> None:
        """Create a node with an empty disk. It knows the addresses of the others, but is not a
        member. `certificate`: use another key than the node of this name had before."""
        keys = {n: self.nodes[n].key for n in self.names} | {name: fake_key(name, certificate)}
        texts = {n: self.nodes[n].certificate for n in self.names}
        texts[name] = fake_certificate(name, certificate)
        members = tuple(MemberAddress(n, f"{n}:2380", key, f"{n}:3000") for n, key in keys.items())
        peer_list = PeerList(members, certificates=tuple(texts.items()))
        plan = next(iter(self.nodes.values())).plan
        plan = update_plan(
            plan, name=name, peer_list=peer_list, data_dir=Path("/data", name), joining=True
        )
        plan = plan._replace(joined=None)
        before = self.nodes.get(name)
        self.nodes[name] = type(next(iter(self.nodes.values())))(plan)
        if before is not None:
            self.nodes[name].incarnation = before.incarnation
        if name not in self.names:
            self.names = (*self.names, name)

    def submit_admin(self, node: str, op: str, shown: int | None = None, **fields: Any) -> int:
        """Send an admin request as a gateway does, and return the number of its answer. `shown`:
        the sender has this certificate of the name, and not the node's present one."""
        self._last_request_id += 1
        number = FIRST_ADMIN_BATCH + self._last_request_id
        key = text = b""
        if op == "join":
            key = self.nodes[fields["name"]].key
            text = self.nodes[fields["name"]].certificate
        if fields.get("certificate"):
            shown = 1 if shown is None else shown
            fields["certificate"] = fake_certificate(fields["name"], shown)
        if shown is not None:
            key = fake_key(fields["name"], shown)
            text = fake_certificate(fields["name"], shown)
        fields = {**_DEFAULTS.get(op, {}), **fields}
        request = pack_request(AdminRequest(op, fields, "", key, text))
        self.deliver(node, Local.CONSENSUS, AdminCall(number, 5_000, 0, request))
        return number

    def wait_for_admin_response(self, number: int, within_us: int = 20 * SECOND) -> AdminResponse:
        self.run_until(lambda: number in self.admin_responses, within_us)
        return self.admin_responses[number]

    def call_admin(self, node: str, op: str, **fields: Any) -> Any:
        """Return the answer of an admin request: a map, or the error code. Retries while that may
        help."""
        while True:
            told = self.wait_for_admin_response(self.submit_admin(node, op, **fields))
            if told.code not in (Code.NO_LEADER, Code.NOT_LEADER, Code.CHANGE_PENDING):
                break
            self.run(50 * MS)
        return msgpack.unpackb(told.result) if told.code == Code.OK else Code(told.code)

    def join(self, name: str, by: str, *, learner: bool = False) -> Any:
        """Let `by` add the member, start it, and let it join as a learner."""
        invited = self.call_admin(by, "member_add", name=name, learner=learner)
        if isinstance(invited, Code):
            return invited
        self.create_joining_node(name)
        self.start_node(name)
        return self.request_join(name, by)

    def request_join(self, name: str, by: str) -> Any:
        """Let a running newcomer announce its disk."""
        actors = self.nodes[name].actors
        assert actors is not None
        where = {"peer_address": f"{name}:2380", "client_address": f"{name}:3000"}
        level = self.nodes[name].plan.settings.raft.release.level
        return self.call_admin(by, "join", name=name, disk=actors.disk_id, level=level, **where)

    def install(self, name: str, release: Release) -> None:
        """Give a node that is down the code of this release or of the next one."""
        node = self.nodes[name]
        node.plan = update_plan(node.plan, release=release)
        node.assemble = next_release.assemble if release == NEXT else assemble

    def reinstall(self, name: str, release: Release = NEXT) -> None:
        """Kill a node, install the release, and start it."""
        self.crash(name)
        self.install(name, release)
        self.start_node(name)

    def feature_levels(self) -> set[int]:
        """Return the feature levels that the running nodes know the cluster to have."""
        return {node.raft.config.feature_level for node in self.nodes.values() if node.actors}

    def voters(self) -> list[str]:
        """Return the voters that the leader knows."""
        leader = self.leader()
        return sorted(self.nodes[leader].raft.config.voters) if leader else []
