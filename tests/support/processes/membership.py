"""An operator that adds and removes members of a real cluster, named n4, n5, … in turn.

It waits until a new member votes, and until the process of a removed one has ended.
"""

import shutil
import time

from dkv.client import Client, RequestError
from dkv.errors import Code, ExitCode
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until

_LOOK_S = 0.02
_PATIENCE_S = 30.0
_PASSING = (
    Code.TIMEOUT,
    Code.LOST,
    Code.NO_LEADER,
    Code.NOT_LEADER,
    Code.CHANGE_PENDING,
    Code.STOPPING,
    Code.SUCCESSOR_UNFIT,
)
_DONE = {"member_add": Code.ALREADY_MEMBER, "member_remove": Code.NO_SUCH_MEMBER}  # done before


class Operator:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self._given = len(cluster.names)

    def client(self) -> Client:
        running = [n for n in self.cluster.names if n in self.cluster.processes]
        options = self.cluster.client_options()
        return Client(self.cluster.endpoints(*running), timeout=10.0, **options)

    def members(self) -> dict[str, dict[str, object]]:
        give_up = time.monotonic() + _PATIENCE_S
        while True:
            with self.client() as kv:
                try:
                    return {m["name"]: m for m in kv.execute("member_list")["members"]}
                except RequestError:
                    if time.monotonic() > give_up:
                        raise

    def leader(self) -> str:
        return next(n for n, m in self.members().items() if m["role"] == "leader")

    def execute(self, op: str, **fields: object) -> None:
        """Repeat a request until it is done: an answer may be lost with a killed leader."""
        give_up = time.monotonic() + _PATIENCE_S
        while True:
            with self.client() as kv:
                try:
                    kv.execute(op, **fields)
                    return
                except RequestError as error:
                    if error.code == _DONE.get(op):
                        return
                    if error.code not in _PASSING or time.monotonic() > give_up:
                        raise
            time.sleep(_LOOK_S)

    def _await(self, name: str, *roles: str) -> None:
        give_up = time.monotonic() + _PATIENCE_S
        while time.monotonic() < give_up:
            try:
                if self.members().get(name, {}).get("role") in roles:
                    return
            except RequestError:
                pass
            time.sleep(_LOOK_S)
        raise AssertionError(f"{name} is not {roles}: {self.members().get(name)}")

    def add_next(self) -> str:
        self._given += 1
        name = f"n{self._given}"
        self.add(name)
        return name

    def add(self, name: str, *, learner: bool = False) -> None:
        """Invite and start a node, and wait until it votes, or until it is a learner."""
        self.execute("member_add", name=name, learner=learner)
        self.cluster.prepare_join(name)
        self.cluster.start(name)
        self._await(name, *(("learner",) if learner else ("voter", "leader")))

    def remove(self, name: str) -> None:
        """Remove a member, and wait until its process knows that, if it ran. One that has served
        ends by itself; one that has not waits for an invitation, and is killed."""
        cluster = self.cluster
        self.execute("member_remove", name=name)
        if name in cluster.processes:
            process = cluster.processes[name]

            def knows() -> bool:
                return process.poll() is not None or f"{name} was removed;" in cluster.read_log(
                    name
                )

            wait_until(knows, f"{name} knows that it was removed")
            assert process.poll() in (None, ExitCode.REMOVED), cluster.read_log(name)[-500:]
            cluster.kill(name)

    def replace(self, name: str) -> None:
        """Delete a member's disk, and let the node join again under its name."""
        if name in self.cluster.processes:
            self.cluster.kill(name)
        shutil.rmtree(self.cluster.data_dir(name))
        self.remove(name)
        self.add(name)

    def transfer(self, name: str = "") -> None:
        self.execute("leader_transfer", name=name)
