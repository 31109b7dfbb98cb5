"""Membership changes, leadership transfers and upgrades in a simulated cluster.

Requests bypass the client protocol: they go straight to a node's consensus actor, as if its gateway
had forwarded them.
"""

from hashlib import blake2b
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgpack

from dkv._errors import Code
from dkv._limits import MS, SECOND
from dkv._protocol.status import JoinResult, MemberList
from dkv._release import CURRENT_RELEASE, Release
from dkv_actors.core.cluster.admin_requests import AdminRequest, pack_request
from dkv_actors.core.messages.address import Local
from dkv_actors.core.messages.messages import (
    AdminCall,
    AdminResponse,
    CertificatesLoaded,
    MemberAddress,
    MemberCertificate,
    PeerList,
)
from dkv_actors.runtime.assembly import assemble
from tests.support.compatibility import next_release
from tests.support.compatibility.next_release import NEXT
from tests.support.simulator.node_specs import update_spec

if TYPE_CHECKING:
    from tests.support.simulator.world import Node

# A gateway numbers the batches that it sends to the consensus actor. Admin request ids use the same
# message field, so they start far above those numbers.
FIRST_ADMIN_BATCH = 1 << 40
_DEFAULTS: dict[str, dict[str, Any]] = {
    "member_add": {"peer_address": "", "client_address": "", "learner": False},
    "join": {"feature_level": CURRENT_RELEASE.level},
    "member_remove": {"force": False},
    "member_promote": {"force": False},
    "member_update": {"peer_address": "", "client_address": "", "certificate": b""},
    "leader_transfer": {"name": ""},
}


def fake_key(name: str, certificate: int = 0) -> bytes:
    """Return the CURVE key of a node's certificate. Certificates are numbered from 0."""
    return blake2b(f"{name} {certificate}".encode(), digest_size=32).digest()


def fake_certificate(name: str, certificate: int = 0) -> bytes:
    """Return a simulated node certificate, which consists of the name and a serial number."""
    return f"{name} {certificate + 1}".encode()


def fake_member_certificate(name: str, certificate: int = 0) -> MemberCertificate:
    return MemberCertificate(name, fake_key(name, certificate), fake_certificate(name, certificate))


def parse_serial(certificate: bytes) -> int:
    return int(certificate.split()[1]) if certificate else 0


class AdminMixin:
    """The administrative methods of `World`, which provides the attributes declared here."""

    names: tuple[str, ...]
    nodes: dict[str, Node]
    admin_responses: dict[int, AdminResponse]
    _last_request_id: int
    deliver: Any
    run: Any
    run_until: Any
    start_node: Any
    crash: Any
    leader: Any

    def create_joining_node(self, name: str, certificate: int = 0) -> None:
        """Create a node that has an empty disk and the others' addresses, but is not a member.

        A nonzero `certificate` selects a later certificate, and thus a new key, for this name.
        """
        certificates = {peer: self.nodes[peer].own_certificate for peer in self.names}
        certificates[name] = fake_member_certificate(name, certificate)
        peer_list = PeerList(
            tuple(MemberAddress(peer, f"{peer}:2380", f"{peer}:3000") for peer in certificates)
        )
        spec = next(iter(self.nodes.values())).spec
        spec = update_spec(
            spec, name=name, peer_list=peer_list, data_dir=Path("/data", name), joining=True
        )
        # `join_config` is the membership that a node receives on joining. This node has none yet.
        spec = spec._replace(
            join_config=None, certificates=CertificatesLoaded(tuple(certificates.values()))
        )
        old_node = self.nodes.get(name)
        self.nodes[name] = type(next(iter(self.nodes.values())))(spec)
        self.install(name, spec.settings.raft.release)
        if old_node is not None:
            # A node's `incarnation` changes at every start and crash.
            self.nodes[name].incarnation = old_node.incarnation
        if name not in self.names:
            self.names = (*self.names, name)

    def load_certificates(self, name: str, **numbers: tuple[int, ...]) -> None:
        """Change a node's files, as in `n1=(0, 1)` for n1's current and announced certificate."""
        node = self.nodes[name]
        files = [file for file in node.spec.certificates.nodes if file.name not in numbers]
        files += [fake_member_certificate(peer, n) for peer in numbers for n in numbers[peer]]
        node.spec = node.spec._replace(certificates=CertificatesLoaded(tuple(files)))
        self.deliver(name, Local.CONSENSUS, node.spec.certificates)

    def submit_admin(
        self, node: str, op: str, certificate_number: int | None = None, **fields: Any
    ) -> int:
        """Send an admin request to `node`, and return the request id.

        `certificate_number` selects which of the member's certificates the request presents,
        instead of the current certificate.
        """
        self._last_request_id += 1
        request_id = FIRST_ADMIN_BATCH + self._last_request_id
        key = b""
        certificate = b""
        if op == "join":
            key = self.nodes[fields["name"]].key
            certificate = self.nodes[fields["name"]].certificate
        if fields.get("certificate"):
            certificate_number = 1 if certificate_number is None else certificate_number
            fields["certificate"] = fake_certificate(fields["name"], certificate_number)
        if certificate_number is not None:
            key = fake_key(fields["name"], certificate_number)
            certificate = fake_certificate(fields["name"], certificate_number)
        fields = {**_DEFAULTS.get(op, {}), **fields}
        request = pack_request(AdminRequest(op, fields, "", key, certificate))
        self.deliver(node, Local.CONSENSUS, AdminCall(request_id, 5_000, 0, request))
        return request_id

    def wait_for_admin_response(
        self, request_id: int, within_us: int = 20 * SECOND
    ) -> AdminResponse:
        self.run_until(lambda: request_id in self.admin_responses, within_us)
        return self.admin_responses[request_id]

    def call_admin(self, node: str, op: str, **fields: Any) -> Any:
        """Send an admin request, retrying transient errors. Return its result or error code."""
        while True:
            response = self.wait_for_admin_response(self.submit_admin(node, op, **fields))
            if response.code not in (Code.NO_LEADER, Code.NOT_LEADER, Code.CHANGE_PENDING):
                break
            self.run(50 * MS)
        if response.code != Code.OK:
            return Code(response.code)
        result = msgpack.unpackb(response.result)
        if op == "leader_transfer":
            return result
        return (JoinResult if op == "join" else MemberList).from_wire(result)

    def join(self, name: str, via: str, *, learner: bool = False) -> Any:
        """Add a member through the node `via`, start it, and have it join as a learner."""
        result = self.call_admin(via, "member_add", name=name, learner=learner)
        if isinstance(result, Code):
            return result
        self.create_joining_node(name)
        self.start_node(name)
        return self.request_join(name, via)

    def request_join(self, name: str, via: str) -> Any:
        """Register a running new node's disk id with the cluster, through the node `via`."""
        # A node's `actors` are None while the node is down.
        actors = self.nodes[name].actors
        assert actors is not None
        addresses = {"peer_address": f"{name}:2380", "client_address": f"{name}:3000"}
        level = self.nodes[name].spec.settings.raft.release.level
        return self.call_admin(
            via, "join", name=name, disk_id=actors.disk_id, feature_level=level, **addresses
        )

    def install(self, name: str, release: Release) -> None:
        """Install a release on a stopped node."""
        node = self.nodes[name]
        node.spec = update_spec(node.spec, release=release)
        # `assemble` creates a node's actors. NEXT is a made-up future release for upgrade tests.
        node.assemble = next_release.assemble if release == NEXT else assemble

    def reinstall(self, name: str, release: Release = NEXT) -> None:
        """Kill a node, install the release, and start it."""
        self.crash(name)
        self.install(name, release)
        self.start_node(name)

    def feature_levels(self) -> set[int]:
        """Return the cluster's feature level as each running node sees it."""
        return {node.raft.config.feature_level for node in self.nodes.values() if node.actors}

    def voters(self) -> list[str]:
        """Return the voters in the leader's configuration."""
        leader = self.leader()
        return sorted(self.nodes[leader].raft.config.voters) if leader else []
