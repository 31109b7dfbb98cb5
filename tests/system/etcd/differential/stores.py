"""Starts a dkv node and an etcd member, both with TLS and authentication, and calls them."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from dkv_services.etcd.errors import EtcdError
from dkv_services.etcd.proto.methods import METHODS
from tests.support.etcd.clients import GrpcClient
from tests.support.etcd.messages import MessageDict
from tests.support.host.scratch import scratch_directory
from tests.support.processes.cluster import Cluster
from tests.support.processes.ports import free_ports
from tests.system.etcd.auth_helpers import Status
from tests.system.etcd.differential.state import ROOT, USERS, Call, Outcome
from tests.system.etcd.real_etcd import real_etcd


class Store:
    """dkv or etcd, with one connection per user."""

    def __init__(self, name: str, clients: dict[str, GrpcClient]) -> None:
        self.name = name
        self.clients = clients
        self._tokens: dict[str, str] = {}

    def send(self, call: Call) -> Outcome:
        """Make a call that has a single response. Values that a server picks freely become True."""
        try:
            response = mask_header(self._exchange(call))
        except EtcdError as error:
            return Status(error.code, error.message)
        if call.method == "Auth.Authenticate":
            self._tokens[call.request["name"]] = response["token"]
            response["token"] = True
        elif call.method == "Lease.LeaseGrant" and not call.request["ID"]:
            self.send(Call("Lease.LeaseRevoke", {"ID": response["ID"]}))
            response["ID"] = response["ID"] > 0
        # etcd returns a lease's keys in random order, and the order of leases depends on timing.
        response.get("keys", []).sort()
        response.get("leases", []).sort(key=lambda lease: lease["ID"])
        return response

    def _exchange(self, call: Call) -> MessageDict:
        client = self.clients[call.user]
        if call.with_token:
            client.metadata["token"] = self._tokens[call.user]
        try:
            if not METHODS[call.method].streams_requests:
                return client(call.method, **call.request)
            with client.stream(call.method, **call.request) as stream:
                return next(stream)
        finally:
            client.metadata.clear()


def mask_header(response: MessageDict) -> MessageDict:
    """Replace the IDs and the term in a header with True, so that only their presence matters."""
    header = response.get("header", {})
    header.update({name: True for name in header if name != "revision"})
    return response


@contextmanager
def running_stores() -> Iterator[tuple[Store, Store]]:
    """Yield dkv and etcd. Both are empty, and `root` is their only user."""
    with ExitStack() as stack:
        directory = stack.enter_context(scratch_directory())
        cluster = Cluster(directory / "dkv", 1, etcd="https")
        stack.enter_context(cluster)
        certificates = {user: cluster.etcd.certify(user) for user in (ROOT, *USERS)}

        def connect(name: str, address: str) -> Store:
            clients = {
                user: stack.enter_context(
                    GrpcClient(address, ca=cluster.etcd.ca, cert=cert, key=key)
                )
                for user, (cert, key) in certificates.items()
            }
            return Store(name, clients)

        address = f"127.0.0.1:{free_ports(1)[0]}"
        server = cluster.etcd.pair("n1")
        options = (
            f"--cert-file={server.cert}", f"--key-file={server.key}", "--client-cert-auth",
            f"--trusted-ca-file={cluster.etcd.ca}", "--bcrypt-cost=4",
            "--enable-grpc-gateway=false", "--log-level=panic",
        )  # fmt: skip
        stack.enter_context(
            real_etcd(directory / "etcd", *options, second_url=f"https://{address}")
        )
        etcd = connect("etcd", address)
        admin = etcd.clients[ROOT]
        admin("Auth.UserAdd", name=ROOT, options={"no_password": True})
        cluster.serve()
        cluster.ctl(f"access user add {ROOT} --role admin")
        dkv = connect("dkv", cluster.etcd.address())
        for store in dkv, etcd:
            store.clients[ROOT]("Auth.RoleAdd", name=ROOT)
            store.clients[ROOT]("Auth.UserGrantRole", user=ROOT, role=ROOT)
            store.clients[ROOT]("Auth.AuthEnable")
        yield dkv, etcd
