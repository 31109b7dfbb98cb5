"""Membership changes on a running test cluster."""

import shutil
from contextlib import suppress

from dkv._errors import Code, ExitCode
from dkv._protocol import ops
from dkv._protocol.status import MemberReport
from dkv.client import Client, RequestError
from dkv_services.admin.monitoring.member_list import fetch_member_list
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until

_RETRY_TIMEOUT_S = 30.0
_TRANSIENT_ERRORS = (
    Code.TIMEOUT,
    Code.CONNECTION_LOST,  # The connection closed before the response arrived.
    Code.NO_LEADER,
    Code.NOT_LEADER,
    Code.CHANGE_PENDING,
    Code.STOPPING,
    Code.BAD_LEADER_TRANSFEREE,
)
# For each operation, the error that a retry gets if an earlier attempt has succeeded.
_ALREADY_APPLIED_ERRORS = {"member_add": Code.MEMBER_EXISTS, "member_remove": Code.MEMBER_NOT_FOUND}


class Operator:
    """Adds and removes members, and starts and stops their processes, as an administrator would."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self._last_node_number = len(cluster.names)

    def client(self) -> Client:
        running_nodes = [n for n in self.cluster.names if n in self.cluster.processes]
        options = self.cluster.client_options()
        return Client(self.cluster.endpoints(*running_nodes), timeout=10.0, **options)

    def members(self) -> dict[str, MemberReport]:
        """Return the member list by name, retrying while the cluster is unavailable."""

        def try_list() -> dict[str, MemberReport] | None:
            with self.client() as kv, suppress(RequestError):
                return {member.name: member for member in fetch_member_list(kv).members}
            return None

        return wait_until(try_list, "member_list succeeds", timeout_s=_RETRY_TIMEOUT_S)

    def leader(self) -> str:
        return next(n for n, m in self.members().items() if m.role == "leader")

    def execute(self, op: str, **fields: object) -> None:
        """Execute an admin operation, retrying after transient errors such as a leader change."""

        def try_execute() -> bool:
            with self.client() as kv:
                try:
                    kv.execute(ops.CLASSES[op](**fields))
                except RequestError as error:
                    if error.code in _TRANSIENT_ERRORS:
                        return False
                    if error.code != _ALREADY_APPLIED_ERRORS.get(op):
                        raise
            return True

        wait_until(try_execute, f"{op} {fields} succeeds", timeout_s=_RETRY_TIMEOUT_S)

    def _wait_for_role(self, name: str, *roles: str) -> None:
        wait_until(
            lambda: self.members().get(name, MemberReport()).role in roles,
            f"{name} is {' or '.join(roles)}",
            timeout_s=_RETRY_TIMEOUT_S,
        )

    def add_next(self) -> str:
        """Add a voter with the next unused name (n4, n5, ...), and return that name."""
        self._last_node_number += 1
        name = f"n{self._last_node_number}"
        self.add(name)
        return name

    def add(self, name: str, *, learner: bool = False) -> None:
        """Add a member, start its process, and wait until it has the requested role."""
        self.execute("member_add", name=name, learner=learner)
        self.cluster.prepare_join(name)
        self.cluster.start(name)
        self._wait_for_role(name, *(("learner",) if learner else ("voter", "leader")))

    def remove(self, name: str) -> None:
        """Remove a member and, if it is running, wait until it has learned of its removal.

        A node that has served clients then exits. A node that has not served yet waits to be added
        again, so it is killed.
        """
        cluster = self.cluster
        self.execute("member_remove", name=name)
        if name in cluster.processes:
            process = cluster.processes[name]

            def has_noticed_removal() -> bool:
                refusals = cluster.log_messages(name, "joining", "warning")
                return process.poll() is not None or any("removed" in text for text in refusals)

            wait_until(has_noticed_removal, f"{name} knows that it was removed")
            assert process.poll() in (None, ExitCode.REMOVED), cluster.read_log(name)[-500:]
            cluster.kill(name)

    def replace(self, name: str) -> None:
        """Delete a member's data directory, and add the node again under the same name."""
        if name in self.cluster.processes:
            self.cluster.kill(name)
        shutil.rmtree(self.cluster.data_dir(name))
        self.remove(name)
        self.add(name)

    def transfer(self, name: str = "") -> None:
        """Transfer leadership to `name`, or by default to a voter that the leader chooses."""
        self.execute("leader_transfer", name=name)
